"""SIGTERM to one rank while replicas generate at different speeds; how a process ends on signals."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from megatron.core import parallel_state

from nemo_aligner.distributed.termination import StopRequested
from tests.support.fake_trainer import FakeModel, make_trainer
from tests.support.launch import run_ranks

pytestmark = pytest.mark.slow


class UnequalModel(FakeModel):
    """Generates on rank 1 for much longer than on rank 0; one of them may get SIGTERM in its second batch."""

    def __init__(self, rank: int, is_asked: bool):
        super().__init__()
        self.num_checks = 1 + 8 * rank
        self.is_asked = is_asked

    def infer(self, batch):
        if self.is_asked and len(self.requests) == 1:
            os.kill(os.getpid(), signal.SIGTERM)
        return super().infer(batch)


def train(rank: int, folder: str) -> dict:
    """Rank that gets SIGTERM, if any -> what this rank sees of the run."""
    parallel_state.initialize_model_parallel()
    return {asked: train_once(rank, Path(folder, str(asked)), rank == asked) for asked in (None, 0, 1)}


def train_once(rank: int, folder: Path, is_asked: bool) -> dict:
    model, stopped = UnequalModel(rank, is_asked), ""
    settings = {"g": 8, "gbs": 2, "val_prompts": ((5,), (6,)), "num_val": 2, "prompts": [(n,) for n in range(1, 9)]}
    trainer = make_trainer(model=model, rollout_dir=folder, val_check_interval=1, **settings)
    try:
        trainer.fit()
    except StopRequested as stop:
        stopped = str(stop)
    return {"step": trainer.step, "generated": len(model.requests), "stopped": stopped}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    return run_ranks(train, 2, str(tmp_path_factory.mktemp("termination")), timeout_s=60)


def test_replicas_meet_as_often_as_each_likes_while_they_generate(ranks):
    # four batches, plus one for validation
    assert [found[None] for found in ranks] == [{"step": 1, "generated": 5, "stopped": ""}] * 2


@pytest.mark.parametrize("asked", [0, 1])
def test_all_ranks_stop_at_the_same_meeting_and_keep_what_is_complete(ranks, asked):
    for rank, found in enumerate(ranks):
        assert found[asked]["step"] == 0
        assert f"unscored_train_step0_rank{rank}.journal" in found[asked]["stopped"]
    # rank 0 has finished all its batches when rank 1 is in its first
    generated = [found[asked]["generated"] for found in ranks]
    assert generated == ([2, 0] if asked == 0 else [4, 2])


# A reward call that takes a minute is running when the script ends.
SCRIPT = """
import os, signal, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
import torch
from nemo_aligner.distributed.termination import TerminationWatch, exiting_at_once

torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
with exiting_at_once():
    ThreadPoolExecutor(1).submit(time.sleep, 60)
    {end}
"""
TWO_SIGNALS = """with TerminationWatch().watching():
        for _ in range(2):
            os.kill(os.getpid(), signal.SIGINT)
            time.sleep(1)"""

# SLURM's early warnings, however many there are, do not count as the first request.
WARNED = TWO_SIGNALS.replace("range(2)", "(10, 15, 15)").replace("signal.SIGINT", "_")


@pytest.mark.parametrize(
    "end, code",
    [
        ("sys.exit(7)", 7),
        ("os.kill(os.getpid(), signal.SIGINT)", 130),
        (TWO_SIGNALS, -signal.SIGINT),
        (WARNED, -signal.SIGTERM),
    ],
    ids=["exit", "Ctrl-C", "second Ctrl-C", "warned before"],
)
def test_a_script_ends_at_once_and_silently(end, code):
    process = subprocess.Popen(
        [sys.executable, "-c", SCRIPT.format(end=end)], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        # a shell starts background jobs, of which this suite may be one, with Ctrl-C ignored
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )  # fmt: skip
    started = time.monotonic()
    output, _ = process.communicate(timeout=120)
    assert process.returncode == code, output
    assert time.monotonic() - started < 50 and "Traceback" not in output
