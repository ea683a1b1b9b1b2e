"""Run the training script with an error on one rank, given by FAIL="<place>:<rank>" in the environment.

The place `score` runs the reward model's server instead.
"""

import itertools
import os
from pathlib import Path

import torch

import nemo_aligner.compat.quiet_imports  # noqa: F401  as the script itself
from nemo_aligner.data.nlp.datasets import RLHFDataset
from nemo_aligner.models.nlp.gpt import loss, passes
from nemo_aligner.models.nlp.gpt.megatron_gpt_reward_model import MegatronGPTRewardModel
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel

SCRIPTS = Path(__file__).parents[2] / "examples/nlp/gpt"
PLACES = {
    "infer": (MegatronGPTRSModel, "begin_rollouts", RuntimeError("CUDA error:\nan illegal access")),
    "loss": (loss, "masked_loss", ValueError("a loss that is none")),
    "data": (RLHFDataset, "__getitem__", RuntimeError("the prompts are odd")),
    "disk": (RLHFDataset, "__getitem__", OSError("the prompts are gone")),
    "score": (MegatronGPTRewardModel, "infer", MemoryError("no room")),
}


def run_out_of_memory_in_the_second_step(rank: int) -> None:
    """In every training pass that has a row. A step has two updates."""
    run_schedule, numbers = passes.run_schedule, itertools.count()

    def failing(policy, step, packs, *args, **kwargs):
        if torch.distributed.get_rank() == rank and next(numbers) >= 2 and any(pack.num_rows for pack in packs):
            raise torch.OutOfMemoryError("CUDA out of memory")
        return run_schedule(policy, step, packs, *args, **kwargs)

    passes.run_schedule = failing


def fail(place: str, rank: int) -> None:
    if place == "memory":
        return run_out_of_memory_in_the_second_step(rank)
    owner, name, error = PLACES[place]
    method = getattr(owner, name)

    def failing(self, *args, **kwargs):
        if torch.distributed.get_rank() == rank:
            raise error
        return method(self, *args, **kwargs)

    setattr(owner, name, failing)


if __name__ == "__main__":
    place, rank = os.environ["FAIL"].split(":")
    fail(place, int(rank))
    script = SCRIPTS / ("serve_reward_model.py" if place == "score" else "train_gpt_rs_actor.py")
    # not runpy: it would make Lightning start the script itself, without the error, on the other ranks
    exec(compile(script.read_text(), str(script), "exec"))
