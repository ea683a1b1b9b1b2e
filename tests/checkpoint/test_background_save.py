"""Checkpoints written while training goes on: what they hold, when they appear, and what failures leave behind."""

import contextlib
import copy
import errno
import io
import math
import operator
import os
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from megatron.core.dist_checkpointing.strategies import filesystem_async
from nemo.utils import AppState, exp_manager
from torch.distributed.checkpoint.api import CheckpointException

from nemo_aligner.checkpoint import background_save, final_archive, full_disk, model_part, resuming, saving
from nemo_aligner.checkpoint.archive_step import RUN_STEP, step_of_archive
from nemo_aligner.checkpoint.background_save import PARTIAL, HostMemory, is_complete
from nemo_aligner.checkpoint.in_flight import COUNTERS, failing_on_all_ranks
from nemo_aligner.checkpoint.in_flight import Checkpoints as Saves
from nemo_aligner.checkpoint.ranking import CALLBACK_STATE
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_counters
from nemo_aligner.checkpoint.to_archive import write_archive
from nemo_aligner.common.log import log
from nemo_aligner.compat.megatron.checkpoint_writer import raise_on_all_ranks
from nemo_aligner.compat.nemo import archive_writer
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.load_policy import load_policy
from tests.support.checkpoints import Checkpoints, build
from tests.support.saving import OVERRIDES
from tests.support.small_disks import bytes_in


@pytest.fixture(scope="module")
def tiny_run(tiny_nemo, tmp_path_factory):
    before = dict(vars(AppState()))  # NeMo's experiment manager stores the run's folder there
    run = Checkpoints(*build(tiny_nemo, tmp_path_factory.mktemp("run"), OVERRIDES))
    yield run
    vars(AppState()).clear()
    vars(AppState()).update(before)


@pytest.fixture
def run(tiny_run, tmp_path):
    """A run that has saved nothing yet, and saves to `tmp_path`."""
    tiny_run.start_over(tmp_path)
    return tiny_run


class Disk:
    """Blocks every write of a tensor until `go_on`, or makes it fail with `error`."""

    def __init__(self, monkeypatch):
        self.may_write, self.error = threading.Event(), None
        self.write_item = filesystem_async._write_item
        monkeypatch.setattr(filesystem_async, "_write_item", self)

    def __call__(self, *args, **kwargs):
        assert self.may_write.wait(60)
        if self.error is not None:
            raise self.error
        return self.write_item(*args, **kwargs)


@pytest.fixture
def disk(monkeypatch):
    return Disk(monkeypatch)


def names(folder: Path) -> set[str]:
    """The checkpoints in a folder, in short form: the step, and "-last" if it is the last one."""
    return {f"{read_counters(path)['step']}{'-last' * path.name.endswith('-last')}" for path in folder.glob("[!.]*")}


def test_the_checkpoint_holds_the_state_of_its_moment_and_appears_when_it_is_written(run, disk, tmp_path):
    saved = [tensor.clone() for tensor in run.state()]
    with run.saves.in_background():
        run.save(val_global_rewards=0.0)
        for tensor in run.state():
            tensor.add_(1)  # as an optimizer does, in place
        run.saves.advance()
        assert names(tmp_path) == set()
        disk.may_write.set()
    assert names(tmp_path) == {"1", "1-last"} and not (tmp_path / PARTIAL).exists()
    run.restore()
    assert all(torch.equal(ours, theirs) for ours, theirs in zip(run.state(), saved, strict=True))


def test_a_process_that_has_imported_no_model_reads_a_checkpoint(run, tmp_path, monkeypatch):
    run.save(val_global_rewards=0.0)
    monkeypatch.setattr(torch._weights_only_unpickler, "_marked_safe_globals_set", set())
    assert names(tmp_path) == {"1", "1-last"}


def test_the_best_and_the_last_checkpoint_share_their_files(run, tmp_path, monkeypatch):
    run.save(val_global_rewards=0.0)
    best, last = sorted(tmp_path.glob("[!.]*"))
    files = [sorted(path.name for path in folder.iterdir()) for folder in (best, last)]
    assert files[0] == files[1] and len(files[0]) == 5
    assert all((best / name).samefile(last / name) for name in files[0] if name != "metadata.json")

    def refuse(*args):
        raise OSError(errno.EPERM, "no links here")

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    run.save(val_global_rewards=1.0)
    best, last = sorted(tmp_path.glob("[!.]*"))
    assert names(tmp_path) == {"2", "2-last"}
    assert all((best / name).read_bytes() == (last / name).read_bytes() for name in os.listdir(last))
    assert not any((best / name).samefile(last / name) for name in os.listdir(last))


def test_the_best_checkpoint_may_hold_the_model_alone(run, tmp_path, monkeypatch, tiny_nemo):
    run.forget_saves(best_can_resume=False)
    weights = {name: weight.clone() for name, weight in run.model.state_dict().items() if weight is not None}
    run.save(val_global_rewards=1.0)
    best, last = sorted(tmp_path.glob("[!.]*"))
    shared = [path for path in best.iterdir() if (last / path.name).samefile(path)]
    assert [path.suffix for path in shared] == [".distcp"] and len(list(last.glob("*.distcp"))) == 2
    for tensor in run.state():
        tensor.add_(1)
    run.save(val_global_rewards=0.0)
    assert names(tmp_path) == {"1", "2-last"}
    size, whole = (sum(path.stat().st_size for path in folder.iterdir()) for folder in (best, run.path))
    assert size < 0.5 * whole
    resuming.check_can_resume(run.path)
    with pytest.raises(ConfigError, match=r"step=1-.* holds a model without the optimizer's state"):
        resuming.check_can_resume(best)

    archive = tmp_path / "best.nemo"
    write_archive(best, archive, like=tiny_nemo)
    assert step_of_archive(archive) == 1 and step_of_archive(tiny_nemo) is None
    found = load_policy(archive).state_dict()
    assert all(torch.equal(found[name], weight) for name, weight in weights.items())


@pytest.mark.parametrize("best_can_resume", [True, False])
@pytest.mark.slow
def test_the_final_archive_holds_the_last_model_or_the_best(run, tmp_path, monkeypatch, best_can_resume):
    run.forget_saves(best_can_resume)
    monkeypatch.setattr(run.callback, "save_best_model", True)
    archive = Path(run.callback._format_nemo_checkpoint_name())
    run.save(val_global_rewards=1.0)
    before = [tensor.clone() for tensor in run.state()]
    run.save(val_global_rewards=0.0, is_train_end=True)
    assert step_of_archive(archive) == 1 and all(map(torch.equal, run.state(), before))
    written = archive.stat()
    run.saves.finish()
    assert (archive.stat().st_ino, archive.stat().st_mtime_ns) == (written.st_ino, written.st_mtime_ns)
    run.callback.save_best_model = False  # the same command, now without --best
    run.saves.finish()
    assert step_of_archive(archive) is None


def test_the_one_before_goes_only_when_the_next_is_there(run, disk, tmp_path):
    disk.may_write.set()
    run.save(val_global_rewards=0.0)
    disk.may_write.clear()
    with run.saves.in_background():
        run.save(val_global_rewards=1.0)
        assert names(tmp_path) == {"1", "1-last"}
        disk.may_write.set()
        run.save(val_global_rewards=0.5)  # waits for the previous save
        assert names(tmp_path) == {"2", "2-last"}
    assert names(tmp_path) == {"2", "3-last"}
    assert [Path(path).name for path in run.callback.best_k_models] == [Path(run.callback.best_model_path).name]
    assert "step=2-" in run.callback.best_model_path and "step=3-" in run.callback.last_model_path


def test_outside_of_training_a_save_is_on_the_disk_on_return(run, tmp_path):
    run.save(val_global_rewards=0.0)
    assert names(tmp_path) == {"1", "1-last"}


def test_a_save_without_validation_is_not_among_the_best_and_has_no_reward_in_its_name(run, tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr(saving.log, "warning", warnings.append)
    run.save(val_global_rewards=-1.0)
    assert warnings == []
    run.save()  # as at the end of a run that was stopped
    assert warnings == [] and names(tmp_path) == {"1", "2-last"}
    assert run.callback.last_model_path.endswith("epoch=0-val_global_rewards=nan-last.ckpt")
    assert list(run.callback.best_k_models.values()) == [torch.tensor(-1.0)]


def test_a_misspelt_metric_is_named_with_those_that_there_are(run, monkeypatch):
    warnings = []
    monkeypatch.setattr(saving.log, "warning", warnings.append)
    run.save(val_other=1.0)
    assert len(warnings) == 1 and "monitor=val_global_rewards was not measured in this step" in warnings[0]


@pytest.mark.parametrize("reward", [math.nan, math.inf, -math.inf])
def test_a_save_whose_reward_is_no_number_is_not_among_the_best(run, tmp_path, monkeypatch, reward):
    """NeMo parses the values of the best checkpoints from their names, and fails on one that is not a number."""
    warnings = []
    monkeypatch.setattr(saving.log, "warning", warnings.append)
    run.save(val_global_rewards=-1.0)
    run.save(val_global_rewards=reward)
    assert len(warnings) == 1 and f"monitor=val_global_rewards is {reward} in this step" in warnings[0]
    assert names(tmp_path) == {"1", "2-last"}
    assert list(run.callback.best_k_models.values()) == [torch.tensor(-1.0)]


def test_memory_for_the_host_copy_is_got_before_the_first_save_and_kept(tiny_run, run, monkeypatch):
    save = run.saves._writer
    with monkeypatch.context() as nothing_is_kept:
        nothing_is_kept.setattr(run.callback, "save_last", False)
        nothing_is_kept.setattr(run.callback, "save_top_k", 0)
        run.saves.advance()
        save._memory.rewind()
        assert save._memory.pieces == []
    run.saves.advance()  # as after an optimizer step
    save._memory.rewind()
    pieces = list(save._memory.pieces)
    needed = sum(-(-tensor.nbytes // 64) * 64 for tensor in run.state())
    assert [piece.nbytes for piece in pieces] == [needed]
    for reward in (0.0, 1.0):
        run.save(val_global_rewards=reward)
    assert all(map(operator.is_, save._memory.pieces, pieces)) and len(save._memory.pieces) == 1


@pytest.mark.parametrize(("memory", "may_copy"), [(0, True), (2**40, False)])
def test_without_room_for_a_copy_a_save_returns_when_it_is_written(run, tmp_path, monkeypatch, memory, may_copy):
    monkeypatch.setattr(background_save, "host_memory", lambda: memory)
    run.forget_saves(may_copy=may_copy)
    save = run.saves._writer
    saved = [tensor.clone() for tensor in run.state()]
    with run.saves.in_background():
        run.save(val_global_rewards=0.0)
        assert names(tmp_path) == {"1", "1-last"}
        for tensor in run.state():
            tensor.add_(1)
    run.restore()
    assert all(torch.equal(ours, theirs) for ours, theirs in zip(run.state(), saved, strict=True))
    assert save._memory.pieces == []


def test_a_run_that_saves_only_at_its_end_does_not_copy_its_state(run, tmp_path, monkeypatch):
    save = run.saves._writer
    monkeypatch.setattr(run.callback, "save_nemo_on_train_end", False)
    saved = [tensor.clone() for tensor in run.state()]
    with run.saves.in_background(is_expected=False):
        run.save(val_global_rewards=0.0, is_train_end=True)
        assert names(tmp_path) == {"1", "1-last"}
        for tensor in run.state():
            tensor.add_(1)
    run.restore()
    assert all(torch.equal(ours, theirs) for ours, theirs in zip(run.state(), saved, strict=True))
    save._memory.wait()
    assert save._memory.pieces == []


def test_host_memory_that_is_too_small_grows_once():
    memory = HostMemory()
    memory.begin_to_grow(100)
    shapes = [(10,), (3, 5), (0,), (7,), (2,)]
    addresses = []
    for _ in range(2):
        memory.rewind()
        tensors = [memory.take(torch.Size(shape), torch.float32) for shape in shapes]
        for number, tensor in enumerate(tensors):
            tensor.fill_(number)
        assert [tensor.shape for tensor in tensors] == [torch.Size(shape) for shape in shapes]
        assert [tensor.unique().tolist() for tensor in tensors] == [[0], [1], [], [3], [4]]
        assert all(tensor.untyped_storage().nbytes() == tensor.nbytes for tensor in tensors)
        addresses.append([tensor.data_ptr() for tensor in tensors])
    assert addresses[0] == addresses[1]
    assert memory.pieces[0].nbytes == 100 and addresses[0][0] == memory.pieces[0].data_ptr()


@pytest.fixture
def complaints(monkeypatch):
    lines = []
    monkeypatch.setattr(log, "warning", lines.append)
    return lines


FULL = OSError(errno.ENOSPC, "No space left on device")


class FullDisk(io.RawIOBase):
    """Has room for the first 1000 bytes of a file only."""

    room = 1000

    def writable(self):
        return True

    def write(self, data):
        self.room -= len(data)
        if self.room < 0:
            raise FULL
        return len(data)


def test_a_disk_that_fills_up_under_torch_is_known_for_what_it_is(run):
    with pytest.raises((RuntimeError, OSError)) as failure:  # before 2.16, torch hides the OSError
        torch.save(torch.zeros(1000), FullDisk())
    with pytest.raises(OSError, match="No space left") as told:
        raise_on_all_ranks(failure.value)
    assert told.value.errno == errno.ENOSPC


def test_a_full_disk_under_a_path_that_torch_writes_is_known_as_full(run):
    with pytest.raises(OSError, match="No space left") as told, failing_on_all_ranks():
        torch.save(torch.zeros(10_000), "/dev/full")
    assert told.value.errno == errno.ENOSPC
    with pytest.raises(RuntimeError, match="a bug"), failing_on_all_ranks():
        raise RuntimeError("a bug")


def test_a_disk_without_room_for_a_folder_is_known_as_full(run, tmp_path, monkeypatch):
    def make_folder(path, mode):
        raise OSError(errno.ENOSPC if path.parent.exists() else errno.ENOENT, "failed")

    with monkeypatch.context() as full, pytest.raises(OSError) as failure:
        full.setattr(os, "mkdir", make_folder)
        (tmp_path / "parent" / "child").mkdir(parents=True)
    with pytest.raises(OSError) as told:
        raise_on_all_ranks(failure.value)
    assert told.value.errno == errno.ENOSPC


def test_a_disk_that_fills_up_under_the_best_checkpoint_is_known_as_full(run, tmp_path, monkeypatch):
    monkeypatch.setattr(model_part, "read_model_metadata", lambda _: SimpleNamespace(storage_data={}))
    monkeypatch.setattr(model_part, "read_common_state", lambda _: {"step": 1})
    monkeypatch.setattr(Path, "mkdir", lambda _: None)
    (tmp_path / "common.pt").symlink_to("/dev/full")
    with pytest.raises((OSError, RuntimeError)) as failure:
        model_part.share_model(tmp_path, tmp_path)
    with pytest.raises(OSError) as told:
        raise_on_all_ranks(failure.value)
    assert told.value.errno == errno.ENOSPC


@pytest.mark.parametrize("where", ["_write_item", "common.pt", ".metadata", "links", "metadata.json"])
@pytest.mark.slow
def test_a_full_disk_leaves_the_checkpoints_and_the_books_as_they_were(run, tmp_path, monkeypatch, complaints, where):
    run.save(val_global_rewards=0.0)
    books = {name: copy.copy(getattr(run.callback, name)) for name in CALLBACK_STATE}

    def fail(*args, **kwargs):
        raise FULL

    with monkeypatch.context() as full, run.saves.in_background():
        if where == "_write_item":
            full.setattr(filesystem_async, "_write_item", fail)
        elif where == "common.pt":
            full.setattr(background_save._HostCheckpointIO, "write", fail)
        elif where == ".metadata":
            full.setattr(background_save._HostCheckpointIO, "finish", fail)
        elif where == "links":
            full.setattr(Path, "hardlink_to", fail)
            full.setattr(background_save.shutil, "copyfile", fail)
        else:
            full.setattr(background_save, "save_config", fail)
        run.save(val_global_rewards=1.0)
        run.saves.advance(wait=True)
    assert names(tmp_path) == {"1", "1-last"} and not (tmp_path / PARTIAL).exists()
    assert {name: getattr(run.callback, name) for name in CALLBACK_STATE} == books
    (line,) = complaints
    assert "rank 0: [Errno 28] No space left on device; a crash would now lose the steps since" in line
    assert "step=1-" in line and line.endswith("this step cannot be kept as the best")
    run.save(val_global_rewards=1.0)
    assert names(tmp_path) == {"3", "3-last"}


@pytest.mark.parametrize("where", ["weights", "archive", "move", "tokenizer"])
def test_a_disk_too_full_for_the_final_archive_ends_the_run_in_one_line(run, tmp_path, monkeypatch, where):
    def fail(*args, **kwargs):
        raise FULL if where != "move" else shutil.Error([("here", "there", str(FULL))])

    run.save(val_global_rewards=0.0)
    before, last = sorted(tmp_path.iterdir()), run.callback.last_model_path
    with monkeypatch.context() as full:
        if where == "weights":
            full.setattr(filesystem_async, "_write_item", fail)
        elif where == "tokenizer":
            full.setattr("nemo_aligner.models.restore.CustomSaveRestoreConnector._handle_artifacts", fail)
        elif where == "archive":
            full.setattr(archive_writer, "_move_content", fail)
        else:
            full.setattr(shutil, "move", fail)
        with pytest.raises(ConfigError) as refused:
            run.saves.finish()
    message, archive = str(refused.value), run.callback._format_nemo_checkpoint_name()
    assert message.startswith(f"{archive} could not be written (") and "\n" not in message
    assert "No space left on device" in message and message.endswith(f"checkpoint, {last}".removesuffix(".ckpt"))
    assert sorted(tmp_path.iterdir()) == before
    run.saves.finish()
    assert sorted(tmp_path.iterdir()) == sorted([*before, Path(archive)])


def test_a_model_that_fits_nowhere_in_its_folder_is_saved_elsewhere(run, tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path_factory.mktemp("elsewhere"))
    make_folder = Path.mkdir

    def on_a_full_disk(path, *args, **kwargs):
        if path.is_relative_to(tmp_path):
            raise FULL
        make_folder(path, *args, **kwargs)

    monkeypatch.setattr(Path, "mkdir", on_a_full_disk)
    run.forget_saves(wait_minutes=0.01)
    with pytest.raises(ConfigError, match="the last model is in") as failure:
        run.callback.custom_save(monitor_candidates={"step": torch.tensor(1)}, is_train_end=True)
    (rescued,) = Path.cwd().iterdir()
    assert str(rescued) in str(failure.value) and step_of_archive(rescued, RUN_STEP) == 1


def limit_disk(monkeypatch, folder: Path, size: int) -> None:
    """Make the folder's file system report this size, of which only the folder's files take a part."""
    usage = shutil.disk_usage(folder)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=size - bytes_in(folder)))


def end(run, **metrics):
    run.step += 1
    candidates = {name: torch.tensor(value) for name, value in ({"step": run.step} | metrics).items()}
    counters = {name: torch.tensor(0) for name in COUNTERS}
    run.callback.custom_save(monitor_candidates=counters | candidates, is_train_end=True)
    return Path(run.callback._format_nemo_checkpoint_name())


def test_without_the_disk_check_a_checkpoint_may_take_all_free_space(run, tmp_path, monkeypatch):
    run.save(val_global_rewards=0.0)
    size = bytes_in(next(tmp_path.glob("*-last")))
    run.forget_saves(keeps_room=False, export_bytes=1)
    monkeypatch.setattr(saving, "free_bytes", lambda path: size)
    run.save(val_global_rewards=1.0)
    assert names(tmp_path) == {"2", "2-last"}


def test_the_estimates_are_close_to_what_is_written(run, tmp_path, monkeypatch):
    sizes, measure = [], run.saves._measure_disk
    monkeypatch.setattr(run.saves, "_measure_disk", lambda size=0: sizes.append(size) or measure(size))
    run.save(val_global_rewards=0.0)
    assert 0 < bytes_in(next(tmp_path.glob("*-last"))) - sizes[-1] < 2**19
    run.saves.finish()
    assert 0 < run.saves._archive_bytes - Path(run.callback._format_nemo_checkpoint_name()).stat().st_size < 2**23


@pytest.mark.parametrize("archive_fails", [False, True])
def test_the_last_checkpoint_makes_room_only_once_the_archive_is_written(run, tmp_path, monkeypatch, archive_fails):
    def fail(*args, **kwargs):
        raise FULL

    run.save()
    run.forget_saves(wait_minutes=0)
    monkeypatch.setattr("nemo_aligner.checkpoint.room._LOGS", 0)  # or its room would hold a tiny checkpoint
    limit_disk(monkeypatch, tmp_path, bytes_in(tmp_path) + run.saves._archive_bytes)
    if archive_fails:
        monkeypatch.setattr(archive_writer, "_move_content", fail)
        with pytest.raises(ConfigError, match=r"that no checkpoint has are lost; .*step=1-"):
            end(run)
    else:
        assert final_archive.is_current(end(run), holds_best=False)
    assert read_counters(newest_complete_checkpoint(tmp_path))["step"] == (1 if archive_fails else 2)


def test_the_end_waits_for_room_while_the_weights_are_only_in_memory(run, tmp_path, monkeypatch, complaints):
    write, free, usage = filesystem_async._write_item, [0], shutil.disk_usage(tmp_path)

    def write_if_free(*args, **kwargs):
        if not free[0]:
            raise FULL
        return write(*args, **kwargs)

    monkeypatch.setattr(filesystem_async, "_write_item", write_if_free)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=free[0]))
    monkeypatch.setattr(full_disk, "time", SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: free.insert(0, 2**30)))
    assert step_of_archive(end(run), RUN_STEP) == 1
    assert "cannot be continued" in complaints[0] and "MiB are missing" in complaints[1] and len(complaints) == 2


def test_best_means_the_last_model_if_that_is_better_and_has_no_checkpoint(run, tmp_path, monkeypatch):
    run.save(val_global_rewards=0.0)
    monkeypatch.setattr(run.callback, "save_best_model", True)
    limit_disk(monkeypatch, tmp_path, bytes_in(tmp_path))
    assert step_of_archive(end(run, val_global_rewards=-1.0)) == 1
    assert step_of_archive(end(run, val_global_rewards=1.0)) is None


def test_an_archive_of_a_later_step_than_all_checkpoints_is_kept(run, tmp_path, monkeypatch):
    run.save(val_global_rewards=0.0)
    limit_disk(monkeypatch, tmp_path, bytes_in(tmp_path) + run.saves._archive_bytes)
    archive = end(run, val_global_rewards=-1.0)
    run.saves.finish()
    assert step_of_archive(archive, RUN_STEP) == 2 and final_archive.is_ahead_of_checkpoints(archive)


def test_an_archive_of_an_earlier_step_is_written_again_whatever_its_time(run):
    run.save(val_global_rewards=0.0)
    run.saves.finish()
    run.save(val_global_rewards=0.0)
    (archive := Path(run.callback._format_nemo_checkpoint_name())).touch()
    run.saves.finish()
    assert step_of_archive(archive, RUN_STEP) == 2


def test_an_archive_from_before_the_last_checkpoint_is_written_again(run, tmp_path):
    """As after a run that was lengthened, and killed between its last checkpoint and the archive."""
    archive = tmp_path / "old.nemo"
    archive.touch()
    os.utime(archive, (0, 0))
    run.save(val_global_rewards=0.0)
    archive.rename(run.callback._format_nemo_checkpoint_name())
    archive = Path(run.callback._format_nemo_checkpoint_name())
    run.saves.finish()
    written = archive.stat()
    assert written.st_size > 0
    run.saves.finish()
    assert (archive.stat().st_ino, archive.stat().st_mtime_ns) == (written.st_ino, written.st_mtime_ns)


def test_a_disk_that_fills_up_at_the_end_keeps_the_last_checkpoint(run, tmp_path, monkeypatch):
    def fail(*args, **kwargs):
        raise FULL

    monkeypatch.setattr(archive_writer, "_move_content", fail)
    with pytest.raises(ConfigError, match=r"could not be written \(No space left on device\): .*step=1-.*-last"):
        run.save(is_train_end=True, val_global_rewards=0.0)
    assert names(tmp_path) == {"1", "1-last"} and not list(tmp_path.glob(".*"))


def test_another_failure_ends_the_run_at_the_next_meeting(run, disk, tmp_path):
    disk.error = OSError(errno.EIO, "Input/output error")
    with (
        pytest.raises(OSError, match=r"could not be written: rank 0: .*Input/output error"),
        run.saves.in_background(),
    ):
        run.save(val_global_rewards=0.0)
        disk.may_write.set()
        run.saves.advance(wait=True)
        raise AssertionError("went on")
    assert names(tmp_path) == set()


class Killed(BaseException):
    pass


@pytest.mark.parametrize("after", range(7))
def test_a_kill_between_any_two_renames_loses_nothing(run, tmp_path, monkeypatch, after):
    """Renames: the tables of contents and the list of deletions, two old saving, two new ones; then deletion."""
    run.save(val_global_rewards=0.0)
    renames, rename = [], Path.rename

    def rename_or_die(self, target):
        if len(renames) == after:
            raise Killed
        renames.append(target)
        return rename(self, target)

    def die(*args, **kwargs):
        raise Killed

    with monkeypatch.context() as dying:
        dying.setattr(Path, "rename", rename_or_die)
        dying.setattr(background_save.shutil, "rmtree", die)
        dying.setattr(background_save.BackgroundSave, "_in_thread", lambda self, function: function())
        with contextlib.suppress(Killed):
            run.save(val_global_rewards=1.0)
    assert len(renames) == after
    newest = newest_complete_checkpoint(tmp_path)
    assert is_complete(newest)
    assert names(tmp_path) == ({"2", "2-last"} if after > 1 else {"1", "1-last"})
    assert all(is_complete(path) for path in tmp_path.glob("[!.]*"))


def test_a_checkpoint_that_another_rank_moves_meanwhile_is_found(tmp_path, monkeypatch):
    name = "megatron_gpt-step=2-consumed_samples=8-epoch=0-rs_optimization_step=2-last"
    partial = tmp_path / ".partial"
    (partial / name).mkdir(parents=True)
    (partial / name / "metadata.json").write_text("{}")
    (partial / ".obsolete").write_text("")
    read_counters = resuming.read_counters

    def read_after_rank_0(path):
        if partial.exists():
            background_save.settle(partial)
        return read_counters(path)

    monkeypatch.setattr(resuming, "read_counters", read_after_rank_0)
    assert newest_complete_checkpoint(tmp_path) == tmp_path / name


def test_without_a_last_checkpoint_the_newest_of_the_best_counts(tmp_path):
    assert newest_complete_checkpoint(tmp_path) is None
    paths = [
        tmp_path / f"gpt-step={step}-consumed_samples=8-epoch=0-rs_optimization_step={step}{end}"
        for step, end in ((3, ""), (12, ""), (13, ""), (2, "-last"))
    ]
    for path in paths:
        path.mkdir()
    for path in paths[:2]:
        (path / "metadata.json").write_text("{}")
    assert newest_complete_checkpoint(tmp_path) == paths[1]
    foreign = tmp_path / "gpt_sft--val_loss=1.1-step=99-consumed_samples=80"
    foreign.mkdir()
    (foreign / "metadata.json").write_text("{}")
    (paths[0] / "common.pt").write_bytes(b"damaged, but older")
    assert newest_complete_checkpoint(tmp_path) == paths[1]
    (paths[3] / "metadata.json").write_text("{}")
    assert newest_complete_checkpoint(tmp_path) == paths[3]


def test_a_new_run_in_the_folder_of_another_one_is_refused(tmp_path):
    path = tmp_path / "checkpoints/gpt-step=3-consumed_samples=8-epoch=0-rs_optimization_step=3-last"
    path.mkdir(parents=True)
    (path / "metadata.json").write_text("{}")
    with pytest.raises(
        ConfigError, match=rf"^exp_manager.resume_if_exists=False, but {path} belongs to a run in this folder"
    ):
        exp_manager.check_resume(None, str(tmp_path), resume_if_exists=False)


def test_a_damaged_checkpoint_is_named(tmp_path):
    path = tmp_path / "gpt-step=3-consumed_samples=8-epoch=0-rs_optimization_step=3-last"
    path.mkdir()
    for content in (b"", b"PK\x03\x04 and so on", b"hello"):
        (path / "common.pt").write_bytes(content)
        with pytest.raises(ConfigError) as caught:
            read_counters(path)
        message = str(caught.value)
        assert message.startswith(f"the checkpoint {path} could not be restored (") and "\n" not in message


@pytest.mark.parametrize("error", [KeyboardInterrupt(), torch.OutOfMemoryError("full"), MemoryError()])
def test_what_is_not_a_checkpoint_s_fault_passes_through(error):
    for raised in (error, CheckpointException("read", {0: (error, None)})):
        with pytest.raises(type(error)) as caught, resuming.damage_named("a checkpoint"):
            raise raised
        assert caught.value is error


class PendingSave(Saves):
    """A save that stays pending until it is waited for."""

    def advance(self, wait=False):
        self.is_pending = not wait


class KnownToAll(Exception):
    pass


@pytest.mark.parametrize(
    "error, num_ranks, is_waited_for",
    [(None, 2, True), (KnownToAll, 2, True), (KeyboardInterrupt, 1, True), (KeyboardInterrupt, 2, False)],
)
def test_the_end_of_training_waits_for_the_save(run, monkeypatch, error, num_ranks, is_waited_for):
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: num_ranks)
    saves = PendingSave(None)
    with contextlib.suppress(KnownToAll, KeyboardInterrupt), saves.in_background((KnownToAll,)):
        if error is not None:
            raise error
    assert saves.is_pending != is_waited_for
