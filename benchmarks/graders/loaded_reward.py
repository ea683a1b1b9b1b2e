"""The time of `load_reward("math")`, and of its calls on 64 responses each.

    python -m benchmarks.graders.loaded_reward FILE [--calls 10]

FILE has JSON lines with a `record` and a `response`, as for grader_accuracy.py. Each call gets other responses.
"""

import argparse
import json
import statistics
import time

import pandas as pd

from benchmarks.support.report import hardware
from nemo_aligner import load_reward
from nemo_aligner.data.chat.completion import Completion
from nemo_aligner.data.chat.reasoning import Message
from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout

NUM_RESPONSES = 64


def rollout_of(record: dict, response: str) -> Rollout:
    return Rollout.of_text(Prompt(NO_TOKENS, record=record), Completion(record["question"], Message(response)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file")
    parser.add_argument("--calls", type=int, default=10)
    args = parser.parse_args()
    rows = pd.read_json(args.file, lines=True).sample(args.calls * NUM_RESPONSES, random_state=0)
    rollouts = list(map(rollout_of, rows.record, rows.response))
    print(json.dumps(hardware()))
    start = time.perf_counter()
    with load_reward("math", unscored=0.0) as grade:
        print(f"loading     {time.perf_counter() - start:.2f} s")
        seconds = []
        for first in range(0, len(rollouts), NUM_RESPONSES):
            start = time.perf_counter()
            grade(rollouts[first : first + NUM_RESPONSES])
            seconds.append(time.perf_counter() - start)
    print(f"first call  {seconds[0]:.2f} s")
    print(f"later calls {statistics.median(seconds[1:]):.2f} s in the median, at most {max(seconds[1:]):.2f} s")


if __name__ == "__main__":
    main()
