"""Peak memory of `megatron-rs generate` for a growing number of responses, from a fake source.

    python benchmarks/generate_memory.py 100000

Everything but the model is real: the rollout phase, the reward process, the work folder and the Parquet output.
"""

import json
import resource
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from unittest import mock

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
from nemo_aligner.chat.completion import Completion
from nemo_aligner.chat.reasoning import Message
from nemo_aligner.commands.main import app
from nemo_aligner.generation.given_responses import GivenStream
from nemo_aligner.generation.need import Need
from nemo_aligner.offline.job import Job
from nemo_aligner.rollout import NO_TOKENS, Prompt, Rollout

SAMPLES_PER_PROMPT = 10
REWARD = "def reward(responses):\n    return [float(ord(text[0]) % 2) for text in responses]\n"


class FakeSource:
    """Answers at once, with a different text of 500 characters each time."""

    name = "fake"

    def prompt(self, index: int, record: dict) -> Prompt:
        return Prompt(NO_TOKENS, index, record)

    def begin_rollouts(self, batches: Sequence, needs: Mapping[Prompt, Need], check: object) -> GivenStream:
        numbers = range(SAMPLES_PER_PROMPT)
        return GivenStream([Rollout(prompt, NO_TOKENS, True, number=number) for prompt in needs for number in numbers])

    def parse(self, rollout: Rollout) -> bool:
        text = f"{rollout.number} to prompt {rollout.prompt.index} ".ljust(500, "x")
        rollout.set_text(Completion("", Message(text)))
        return True

    def close(self) -> None:
        pass


def main(num_responses: int) -> None:
    with tempfile.TemporaryDirectory() as name, mock.patch.object(Job, "_connect", lambda job, url: FakeSource()):
        folder, started = Path(name), time.process_time()
        with open(folder / "prompts.jsonl", "w") as file:
            for number in range(num_responses // SAMPLES_PER_PROMPT):
                file.write(json.dumps({"question": f"Question {number}?"}) + "\n")
        (folder / "reward.py").write_text(REWARD)
        flags = f"--prompts {folder}/prompts.jsonl --reward {folder}/reward.py:reward -n {SAMPLES_PER_PROMPT}"
        app(
            f"generate http://fake {flags} --format preference --output {folder}/out.parquet".split(),
            standalone_mode=False,
        )
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(
        f"{num_responses:,} responses: peak memory {peak_mib:.0f} MiB, {time.process_time() - started:.0f} CPU seconds"
    )


if __name__ == "__main__":
    main(int(sys.argv[1]))
