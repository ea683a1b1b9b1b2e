"""A checkpoint of tensor, pipeline and virtual pipeline parallel ranks can be resumed on any other layout."""

import shutil
import signal
import time
from pathlib import Path

import pytest

from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_counters
from tests.support.launch import ForkedScript, environment
from tests.support.training_runs import SMOOTH_ADAM, G, K, command, run_script, trajectory, weights, workplace

pytestmark = pytest.mark.exhaustive

__all__ = ["workplace"]  # a fixture
NUM_STEPS = 4
VPP = "++model.virtual_pipeline_model_parallel_size=2"
FIRST_LAYOUT = (
    "trainer.devices=4", "model.tensor_model_parallel_size=2", "model.pipeline_model_parallel_size=2", VPP,
)  # fmt: skip
LAYOUTS = {
    "tp2": ("trainer.devices=2", "model.tensor_model_parallel_size=2"),
    "one": ("trainer.devices=1",),
    "pp2": ("trainer.devices=2", "model.pipeline_model_parallel_size=2"),
    "dp2": ("trainer.devices=2",),
    "vpp": ("trainer.devices=2", "model.pipeline_model_parallel_size=2", VPP),
}


def settings(layout: tuple[str, ...]) -> tuple[str, ...]:
    # One optimizer step per RS step, so that any number of replicas together train on the same rows.
    return (
        f"trainer.rs.max_steps={NUM_STEPS}", "trainer.rs.max_epochs=2", "trainer.rs.val_check_interval=1",
        f"model.global_batch_size={G * K}", SMOOTH_ADAM, *layout,
    )  # fmt: skip


@pytest.fixture(scope="module")
def undisturbed(workplace):
    """An undisturbed one-process run."""
    process = run_script(workplace, "one_process", *settings(LAYOUTS["one"]))
    assert process.returncode == 0, process.stderr[-3000:]
    return workplace / "one_process"


@pytest.fixture(scope="module")
def half_way(workplace):
    """The folder of a four-rank run, one rank of which was killed as the last step began."""
    folder, run = workplace / "half_way", command("half_way", *settings(FIRST_LAYOUT))
    run[1] = Path(__file__).parents[1] / "support/signalled.py"
    process = ForkedScript(run, workplace, {**environment(), "SIGNAL_AT": "generate 3 SIGKILL 3"})
    process.ranks[-1].join(300)
    killed_at = time.monotonic()
    assert process.ranks[-1].exitcode == -signal.SIGKILL, process.communicate()[1][-3000:]
    assert process.wait(timeout=60) != 0, "the other rank went on by itself"
    assert time.monotonic() - killed_at < 60
    return folder


def test_the_ranks_that_are_left_end_too_and_leave_a_complete_checkpoint(half_way):
    assert read_counters(newest_complete_checkpoint(half_way / "checkpoints"))["step"] in (2, 3)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_run_continues_on_another_layout(workplace, half_way, undisturbed, layout):
    folder = workplace / f"resumed_{layout}"
    shutil.copytree(half_way, folder)
    process = run_script(workplace, folder.name, *settings(LAYOUTS[layout]))
    assert process.returncode == 0, process.stderr[-3000:]
    assert "continues  " in process.stdout + process.stderr
    expected, found = trajectory(undisturbed), trajectory(folder)
    assert found["loss"] == pytest.approx(expected["loss"], rel=1e-5)
    ours, theirs = weights(folder), weights(undisturbed)
    for name in theirs:
        assert (ours[name] - theirs[name]).norm() <= 1e-5 * theirs[name].norm(), name
