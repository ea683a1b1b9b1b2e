"""A script and a configuration file written for the original run on this library unmodified, from start to resume."""

import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_counters
from tests.support.hurtable_server import HurtableServer
from tests.support.launch import REPOSITORY, ForkedScript, environment, run_forked
from tests.support.training_runs import G, N, command, rollouts, trajectory, workplace

__all__ = ["workplace"]  # a fixture
SCRIPT = Path(__file__).parents[1] / "support/drop_in/train.py"
EXAMPLE = REPOSITORY / "examples/train_from_python.py"
PARALLEL = ("++model.tensor_model_parallel_size=1", "++model.pipeline_model_parallel_size=1")


def run(workplace, port: int, max_steps: int, start) -> str:
    """Run to `max_steps`, with tiny sizes on the command line; returns what was printed."""
    settings = [each for each in command("drop_in")[2:] if not each.startswith("model.rs.reward.target")]
    overrides = (f"remote_rm.reward_model.port={port}", f"trainer.rs.max_steps={max_steps}", *PARALLEL)
    # the horizon of the learning rate must not move with the limit
    horizon = ("+model.optim.sched.max_steps=6", "trainer.rs.max_epochs=1", "trainer.rs.val_check_interval=1")
    process = start([sys.executable, str(SCRIPT), *settings, *overrides, *horizon], cwd=workplace, env=environment())
    printed = "".join(process.communicate(timeout=900))
    assert process.returncode == 0, printed[-3000:]
    return printed


def test_an_unmodified_script_runs_and_resumes(workplace, tmp_path):
    with HurtableServer(tmp_path / "log") as server:
        assert "Resuming training" not in run(workplace, server.port, 2, ForkedScript)
        checkpoints = workplace / "drop_in/checkpoints"
        assert read_counters(newest_complete_checkpoint(checkpoints))["step"] == 2
        # A new interpreter has the script's own order of imports; it loads, trains and saves like the first start.
        interpreter = partial(subprocess.Popen, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        assert "Resuming training from checkpoint" in run(workplace, server.port, 3, interpreter)
    saved = newest_complete_checkpoint(checkpoints)
    assert read_counters(saved) == {"step": 3, "consumed_samples": 3 * G, "epoch": 1, "rs_optimization_step": 6}
    assert (checkpoints / "tiny.nemo").is_file()
    lines = rollouts(workplace / "drop_in", "train")
    assert [line["step"] for line in lines] == [0] * G * N + [1] * G * N + [2] * G * N
    assert len({line["prompt_index"] for line in lines}) == 3 * G  # each prompt once, also across the restart


@pytest.mark.exhaustive
def test_the_short_example_trains_and_resumes_like_the_training_script(workplace):
    def train(script, folder, max_steps):
        settings = command(folder, f"trainer.rs.max_steps={max_steps}", "+model.optim.sched.max_steps=6")[2:]
        process = run_forked(
            [sys.executable, script, "--config-name=gpt_rs_actor", *settings], environment(), workplace
        )
        assert process.returncode == 0, process.stderr[-3000:]
        return trajectory(workplace / folder)["loss"]

    train(EXAMPLE, "short", 1)
    assert train(EXAMPLE, "short", 2) == train(REPOSITORY / "examples/nlp/gpt/train_gpt_rs_actor.py", "whole", 2)
