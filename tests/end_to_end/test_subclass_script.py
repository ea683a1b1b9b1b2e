"""A script passes its subclasses to `megatron-rs train`, and the trainer's own state survives a resume."""

import os
import sys
from pathlib import Path

import pytest

from tests.support.commands import invoke  # noqa: F401
from tests.support.launch import REPOSITORY, ForkedScript
from tests.support.training_runs import scalars

SCRIPT = """
import itertools
import torch
from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.commands.main import main
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel

class Actor(MegatronGPTRSModel):
    bonus = 10

class Counting(RSTrainer):
    seen = {0: torch.tensor(0), 1: {"a set"}}

    def generate_rollouts(self, prompts, count):
        batches = list(itertools.islice(prompts, count))
        assert batches[0]["text"].dim() == 2 and self.seen[1] == {"a set"}
        rows, metrics = super().generate_rollouts(iter(batches), count)
        self.seen[0] = self.seen[0] + self.model.bonus
        return {name: column[1:] for name, column in rows.items()}, {**metrics, "calls": self.seen[0].item()}

    def state_dict(self):
        return {**super().state_dict(), "seen": self.seen, "lost": lambda: 0}

    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)
        self.seen = state_dict["seen"]

if __name__ == "__main__":
    main(Counting, Actor)
"""


@pytest.mark.slow
@pytest.mark.usefixtures("invoke")
def test_a_subclass_trains_and_resumes(tiny_nemo):
    Path("script.py").write_text(SCRIPT)
    flags = "--prompts prompts.jsonl --reward mine.py:length --batch-size 4 --max-length 4 --train-on-truncated"
    for steps in ("2", "3"):
        command = [sys.executable, "script.py", "train", str(tiny_nemo), *flags.split(), "--max-steps", steps]
        process = ForkedScript(command, Path.cwd(), {**os.environ, "PYTHONPATH": str(REPOSITORY)})
        printed = "".join(process.communicate())
        assert process.returncode == 0 and "the checkpoint lacks state_dict()['lost']" in printed, printed
    assert scalars(Path("runs/rs"))["train_rollouts/calls"][-1] == (2, 30)
    assert len(Path("runs/rs/rollouts/train_rank0.jsonl").read_text().split('"trained_on": true')) == 1 + 3 * 3
