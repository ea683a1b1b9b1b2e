"""A run that is killed repeatedly ends with exactly the result of an undisturbed run, bit for bit."""

import contextlib
import os
import shutil
import signal
import time
from pathlib import Path

import pytest
import torch

from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_counters
from tests.support.launch import SCRIPT, environment
from tests.support.tiers import exhaustive
from tests.support.training_runs import G, K, command, rollouts, scalars, trajectory, weights, workplace
from tests.support.zygote import Zygote

__all__ = ["workplace"]  # a fixture
NUM_STEPS = 6


@pytest.fixture(scope="module")
def zygote(workplace):
    """The imported training script; its runs use dropout, so that training draws random numbers too."""
    started = Zygote(workplace, environment())
    yield started
    started.close()


def arguments(log_dir: str, *overrides: str) -> list[str]:
    settings = (
        f"trainer.rs.max_steps={NUM_STEPS}", "trainer.rs.max_epochs=2", "trainer.rs.val_check_interval=1",
        "++model.hidden_dropout=0.1", "++model.attention_dropout=0.1", *overrides,
    )  # fmt: skip
    return command(log_dir, *settings)[2:]


def run(zygote: Zygote, workplace: Path, log_dir: str, *overrides: str, script: Path = SCRIPT) -> None:
    zygote.start(arguments(log_dir, *overrides), workplace / f"{log_dir}.log", script)
    assert zygote.wait() == 0, (workplace / f"{log_dir}.log").read_text()[-3000:]


@pytest.fixture(scope="module")
def undisturbed(workplace, zygote):
    """The folder of an undisturbed run, and how many seconds it took."""
    started = time.monotonic()
    run(zygote, workplace, "undisturbed")
    return workplace / "undisturbed", time.monotonic() - started


def assert_equal_runs(folder: Path, expected: Path) -> None:
    assert trajectory(folder) == trajectory(expected)
    ours, theirs = weights(folder), weights(expected)
    assert ours.keys() == theirs.keys()
    assert all(torch.equal(ours[name], theirs[name]) for name in ours)


def wait_for_checkpoint(folder: Path, pid: int) -> None:
    """Or for the end of the run."""
    while os.path.exists(f"/proc/{pid}/exe") and not list(folder.glob("checkpoints/*-last")):
        time.sleep(0.01)


@pytest.mark.exhaustive
@pytest.mark.parametrize("half", range(2))
def test_kills_at_any_moment_change_nothing(workplace, zygote, undisturbed, half):
    expected, seconds = undisturbed
    moments = [0.8 - 0.03 * number for number in range(half, 20, 2)]  # as shares of an undisturbed run's time
    kills, attempt, num_saved = 0, 0, 0
    while kills < len(moments):
        attempt += 1
        log_dir = f"killed{half}_{attempt}"
        finished = False
        while not finished:
            is_fresh = not (workplace / log_dir).exists()
            pid = zygote.start(arguments(log_dir), workplace / f"{log_dir}.log")
            if kills < len(moments):
                if kills % 2 == 1:  # however slow its start is today, there is something to resume from
                    wait_for_checkpoint(workplace / log_dir, pid)
                time.sleep(moments[kills] * seconds / (1 + 3 * (kills % 2)))
                with contextlib.suppress(ProcessLookupError):  # it has finished
                    os.kill(pid, signal.SIGKILL)
            code = zygote.wait()
            finished = code == 0
            if finished and is_fresh:  # the machine is faster than when the undisturbed run was timed
                seconds *= 0.8
            if code == -signal.SIGKILL:
                kills += 1
                num_saved += bool(list((workplace / log_dir).glob("checkpoints/*-last")))
            assert code in (0, -signal.SIGKILL), (workplace / f"{log_dir}.log").read_text()[-3000:]
        assert_equal_runs(workplace / log_dir, expected)
        shutil.rmtree(workplace / log_dir)
    assert num_saved >= len(moments) // 2


# Runs the script until it is writing the checkpoint of the step HOLD_AT, or the archive; there it waits.
HELD = f"""
import os, runpy, time
from pathlib import Path

import nemo_aligner.compat.quiet_imports
from megatron.core.dist_checkpointing.strategies import filesystem_async
from nemo_aligner.compat.nemo import archive_writer
from nemo_aligner.algorithms.rs import RSTrainer

real_write, real_save = filesystem_async._write_item, RSTrainer.save

def hold(*args, **kwargs):
    parent = os.getppid()
    Path("held").touch()
    while os.getppid() == parent:
        time.sleep(0.01)

def save(self, *args, **kwargs):
    self.ckpt_callback.run_checkpoints.advance(wait=True)  # of the step before, which is to be complete
    filesystem_async._write_item = hold if str(self.step) == os.environ["HOLD_AT"] else real_write
    real_save(self, *args, **kwargs)

if __name__ == "__main__":
    RSTrainer.save = save
    if os.environ["HOLD_AT"] == "archive":
        archive_writer._move_into_archive = hold
    runpy.run_path({str(SCRIPT)!r}, run_name="__main__")
"""


def kill_while_it_writes(zygote: Zygote, workplace: Path, log_dir: str, place: str) -> None:
    (workplace / "held.py").write_text(HELD)
    held = workplace / "held"
    held.unlink(missing_ok=True)
    pid = zygote.start(arguments(log_dir), workplace / f"{log_dir}.log", workplace / "held.py", HOLD_AT=place)
    while not held.exists():
        assert os.path.exists(f"/proc/{pid}/exe"), (workplace / f"{log_dir}.log").read_text()[-3000:]
        time.sleep(0.01)
    os.kill(pid, signal.SIGKILL)
    assert zygote.wait() == -signal.SIGKILL


def test_a_kill_while_a_checkpoint_is_written_leaves_the_one_before(workplace, zygote, undisturbed):
    checkpoints = workplace / "writing/checkpoints"
    for step in (2, 4):
        kill_while_it_writes(zygote, workplace, "writing", str(step))
        assert read_counters(newest_complete_checkpoint(checkpoints))["step"] == step - 1
    run(zygote, workplace, "writing")
    assert_equal_runs(workplace / "writing", undisturbed[0])
    names = [path.name for path in checkpoints.iterdir() if path.is_dir()]
    assert len(names) == 2 and sum(name.endswith("-last") for name in names) == 1, names


@pytest.mark.exhaustive
def test_a_run_killed_before_or_while_its_archive_was_written_writes_it(workplace, zygote, undisturbed):
    shutil.copytree(undisturbed[0], workplace / "no_archive")
    checkpoints = workplace / "no_archive/checkpoints"
    names = {path.name for path in checkpoints.iterdir()}
    (checkpoints / "tiny.nemo").unlink()
    kill_while_it_writes(zygote, workplace, "no_archive", "archive")
    assert not (checkpoints / "tiny.nemo").exists()
    run(zygote, workplace, "no_archive")
    assert_equal_runs(workplace / "no_archive", undisturbed[0])
    assert {path.name for path in checkpoints.iterdir()} == names


def start_signalled(zygote: Zygote, workplace: Path, log_dir: str, moment: str, *overrides: str) -> int:
    """Start a run that gets a signal at a moment, such as "select 3 SIGTERM"; see `signalled.py`."""
    log, script = workplace / f"{log_dir}.log", Path(__file__).parents[1] / "support/signalled.py"
    return zygote.start(arguments(log_dir, *overrides), log, script, SIGNAL_AT=f"{moment} 0")


@pytest.mark.exhaustive
def test_a_second_run_in_the_same_folder_is_refused_and_disturbs_nothing(workplace, zygote, undisturbed):
    first = start_signalled(zygote, workplace, "twice", "select 1 SIGSTOP")
    while "State:\tT" not in Path(f"/proc/{first}/status").read_text():
        assert os.path.exists(f"/proc/{first}/exe"), (workplace / "twice.log").read_text()[-3000:]
        time.sleep(0.01)
    second = zygote.start(arguments("twice"), workplace / "twice_second.log")
    while os.path.exists(f"/proc/{second}/exe"):
        time.sleep(0.01)
    os.kill(first, signal.SIGCONT)
    assert zygote.wait() == 0, (workplace / "twice.log").read_text()[-3000:]
    assert zygote.wait() == 2
    assert "error: the log folder" in (workplace / "twice_second.log").read_text().splitlines()[-1]
    assert_equal_runs(workplace / "twice", undisturbed[0])


@pytest.mark.slow
@pytest.mark.parametrize(("phase", "saved"), [("generate", 3), *exhaustive([("select", 4)])])
def test_sigterm_saves_first(workplace, zygote, undisturbed, phase, saved):
    """A step that has its rollouts ends."""
    log_dir = f"stopped_{phase}"
    start_signalled(zygote, workplace, log_dir, f"{phase} 3 SIGTERM", "trainer.rs.save_interval=6")
    assert zygote.wait() == 143, (workplace / f"{log_dir}.log").read_text()[-3000:]
    assert read_counters(newest_complete_checkpoint(workplace / log_dir / "checkpoints"))["step"] == saved
    run(zygote, workplace, log_dir, "trainer.rs.save_interval=6")
    assert_equal_runs(workplace / log_dir, undisturbed[0])


@pytest.mark.exhaustive
def test_by_need_a_run_that_was_stopped_learns_from_the_same_responses(workplace, zygote):
    """Which others were sampled besides depends on the moment."""
    by_need = "model.rs.max_rollouts_per_prompt=8", "model.rs.accept.at_least=6", "trainer.rs.save_interval=6"
    run(zygote, workplace, "by_need", *by_need)
    start_signalled(zygote, workplace, "by_need_stopped", "select 2 SIGTERM", *by_need)
    assert zygote.wait() == 143, (workplace / "by_need_stopped.log").read_text()[-3000:]
    run(zygote, workplace, "by_need_stopped", *by_need)
    expected, resumed = (
        [line for line in rollouts(workplace / name, "train") if line["kept"]]
        for name in ("by_need", "by_need_stopped")
    )
    assert resumed == expected and len(expected) > NUM_STEPS
    expected, resumed = weights(workplace / "by_need"), weights(workplace / "by_need_stopped")
    assert all(torch.equal(resumed[name], expected[name]) for name in expected)


@pytest.mark.exhaustive
def test_the_time_limit_saves_first(workplace, zygote, undisturbed):
    _, seconds = undisturbed
    limit = f"00:00:00:{max(1, int(seconds / 2)):02d}"
    run(zygote, workplace, "timed", f"exp_manager.max_time_per_run={limit}", "trainer.rs.save_interval=6")
    first = read_counters(newest_complete_checkpoint(workplace / "timed/checkpoints"))["step"]
    assert 0 < first <= NUM_STEPS
    run(zygote, workplace, "timed", "trainer.rs.save_interval=6")
    assert_equal_runs(workplace / "timed", undisturbed[0])


@pytest.mark.slow
def test_without_a_step_to_train_a_run_only_validates(workplace, zygote):
    run(zygote, workplace, "no_steps", "trainer.rs.max_steps=0", "trainer.rs.val_at_start=True")
    assert {line["step"] for line in rollouts(workplace / "no_steps", "val")} == {0}
    assert "step 0/0   nothing left to train" in (workplace / "no_steps.log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage", ["a shard cut off", "another precision", *exhaustive(["a shard missing", "no table of contents"])]
)
def test_a_checkpoint_that_cannot_be_restored_is_named_in_one_line(workplace, zygote, undisturbed, damage):
    name = damage.replace(" ", "_")
    shutil.copytree(undisturbed[0], workplace / name)
    (saved,) = (workplace / name / "checkpoints").glob("*-last")
    shards = sorted(saved.rglob("*.distcp"))
    more = []
    if damage == "a shard cut off":
        for shard in shards:
            shard.write_bytes(shard.read_bytes()[: shard.stat().st_size // 2])
    elif damage == "a shard missing":
        shards[0].unlink()
    elif damage == "no table of contents":
        (saved / ".metadata").write_bytes(b"")
    else:
        more = ["trainer.precision=bf16", "model.megatron_amp_O2=True"]
    zygote.start(arguments(name, f"trainer.rs.max_steps={NUM_STEPS + 1}", *more), workplace / f"{name}.log")
    code, log = zygote.wait(), (workplace / f"{name}.log").read_text()
    assert code == 2, log[-3000:]
    (line,) = [line for line in log.splitlines() if line.startswith("error: ")]
    assert f"error: the checkpoint {saved} could not be restored (" in line.replace(
        f"{name}/", f"{workplace}/{name}/", 1
    )
    assert "move it away to resume from an older one" in line and "Traceback" not in log


@pytest.mark.slow
def test_a_run_that_could_judge_nothing_leaves_the_weights_and_continues(workplace, zygote):
    (workplace / "nulls.py").write_text("def reward(prompts, responses):\n    return [None] * len(prompts)\n")
    settings = "model.rs.reward.target=nulls.py:reward", "trainer.rs.max_steps=1", "trainer.rs.val_check_interval=0"
    run(zygote, workplace, "unjudged", *settings)
    first = newest_complete_checkpoint(workplace / "unjudged/checkpoints")
    assert read_counters(first) == {"step": 1, "consumed_samples": G, "epoch": 0, "rs_optimization_step": K}
    (workplace / "untrained/checkpoints").mkdir(parents=True)
    (workplace / "untrained/checkpoints/tiny.nemo").symlink_to(workplace / "tiny.nemo")
    untrained, after_nothing = weights(workplace / "untrained"), weights(workplace / "unjudged")
    assert all(torch.equal(after_nothing[name], untrained[name]) for name in untrained)
    run(zygote, workplace, "unjudged", "trainer.rs.max_steps=2")
    assert scalars(workplace / "unjudged")["train_optim/optim_step"] == [(step, step) for step in range(4)]
    trained = weights(workplace / "unjudged")
    assert not all(torch.equal(trained[name], untrained[name]) for name in untrained)


# Runs the script on a full disk: in the second step before anything is written, in the third in the middle of writing.
FULL_DISK = f"""
import errno, runpy, shutil
import nemo_aligner.compat.quiet_imports
from megatron.core.dist_checkpointing.strategies import filesystem_async
from nemo_aligner.algorithms.rs import RSTrainer

real_usage, real_write, real_save = shutil.disk_usage, filesystem_async._write_item, RSTrainer.save
step = 0

def save(self, *args, **kwargs):
    global step
    self.ckpt_callback.run_checkpoints.advance(wait=True)  # whose disk is as full as it was when it began
    step, filesystem_async._write_item = self.step, write_item
    real_save(self, *args, **kwargs)

def write_item(*args, **kwargs):
    if step == 3:
        raise OSError(errno.ENOSPC, "No space left on device")
    return real_write(*args, **kwargs)

RSTrainer.save = save
shutil.disk_usage = lambda path: real_usage(path)._replace(free=5) if step == 2 else real_usage(path)
if __name__ == "__main__":
    runpy.run_path({str(SCRIPT)!r}, run_name="__main__")
"""


@pytest.mark.slow
def test_a_full_disk_is_reported_and_survived(workplace, zygote, undisturbed):
    (workplace / "full_disk.py").write_text(FULL_DISK)
    run(zygote, workplace, "full", script=workplace / "full_disk.py")
    complaints = [line for line in (workplace / "full.log").read_text().splitlines() if "could not be written" in line]
    # two steps fail to write their last checkpoint, and their best one if they improve on the step before
    assert 2 <= len(complaints) <= 4
    assert all("a crash would now lose the steps since" in line and "step=1-" in line for line in complaints)
    assert "and 0.0 MiB are free;" in complaints[0] and "No space left on device" in complaints[-1]
    checkpoints = workplace / "full/checkpoints"
    assert read_counters(newest_complete_checkpoint(checkpoints))["step"] == NUM_STEPS
    assert len(list(checkpoints.glob("*-last"))) == 1
    assert not list(checkpoints.glob(".partial")) and not list(checkpoints.glob("*unfinished"))
    assert_equal_runs(workplace / "full", undisturbed[0])
