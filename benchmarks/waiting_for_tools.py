"""Tokens per second of episodes whose tools take their time, beside the same ones with tools that answer at once.

    python benchmarks/waiting_for_tools.py runs/shown

The model has to call tools; that of the first command in docs/guides/agent.md does.
"""

import json
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "examples/shop"))

from shop import Shop

from nemo_aligner import load_policy

NUM_EPISODES, MAX_LENGTH, PAUSE_S, NUM_RUNS = 64, 48, 0.5, 3
PROMPTS = Path(__file__).parents[1] / "examples/shop/train.jsonl"


class SlowShop(Shop):
    def price(self, thing: str) -> int:
        """Look up a price."""
        time.sleep(PAUSE_S)
        return super().price(thing)


def main() -> None:
    policy = load_policy(sys.argv[1], "model.data.seq_length=320")
    prompts = [json.loads(line) for line in PROMPTS.read_text().splitlines()[:NUM_EPISODES]]
    speeds: dict[str, list[float]] = {"at once": [], f"after {PAUSE_S} s": []}
    for _ in range(NUM_RUNS):
        for name, environment in zip(speeds, (Shop, SlowShop), strict=True):
            before = time.monotonic()
            rollouts = [each for (each,) in policy.sample(prompts, max_length=MAX_LENGTH, environment=environment)]
            seconds = time.monotonic() - before
            num_tokens = sum(each.num_sampled for each in rollouts)
            num_calls = sum(len(each.turns) - 1 for each in rollouts)
            speeds[name].append(num_tokens / seconds)
            print(f"answers {name}: {num_tokens} tokens and {num_calls} calls in {seconds:.1f} s", flush=True)
    first, second = (max(of) for of in speeds.values())
    print(f"tokens per second: {first:.1f} and {second:.1f}, {second / first:.0%}")


if __name__ == "__main__":
    main()
