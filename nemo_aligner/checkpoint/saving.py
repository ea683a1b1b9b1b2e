"""Owns a run's saves: its checkpoints, and its final `.nemo` archive.

`ranking.py` names a checkpoint and those that it replaces. `save_plan.py` decides what the disk has room for, and lists
what is on it after each save. This module carries that plan out, and `background_save.py` writes a checkpoint.
"""

import contextlib
import errno
import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from weakref import proxy

from nemo.utils.get_rank import is_global_rank_zero
from nemo.utils.model_utils import ckpt_to_dir
from omegaconf import OmegaConf

from nemo_aligner.checkpoint.archive_step import RUN_STEP, step_of_archive
from nemo_aligner.checkpoint.background_save import PARTIAL, BackgroundSave, bytes_left_over, is_complete
from nemo_aligner.checkpoint.final_archive import (
    freed_by_deleting,
    is_ahead_of_checkpoints,
    is_current,
    last_saved_step,
    spare_bytes,
    steps_in_archive,
)
from nemo_aligner.checkpoint.finite import check_finite
from nemo_aligner.checkpoint.full_disk import FinalWrite
from nemo_aligner.checkpoint.in_flight import CONTINUES, COUNTERS, Checkpoints, checkpoints_of, failing_on_all_ranks
from nemo_aligner.checkpoint.ranking import Ranking
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint
from nemo_aligner.checkpoint.room import archive_bytes, bundled_bytes, checkpoint_size, stored_bytes
from nemo_aligner.checkpoint.save_plan import Action, Disk, plan_save
from nemo_aligner.checkpoint.to_archive import write_archive
from nemo_aligner.common.disk import DISK_IS_FULL, free_bytes, size_in_words
from nemo_aligner.common.log import log, note
from nemo_aligner.compat.megatron.checkpoint_writer import raise_on_all_ranks
from nemo_aligner.distributed.agreement import from_first_process


@dataclass(frozen=True)
class SaveOptions:
    """The options of a run's saves that are not among the settings of NeMo's callback.

    Attributes:
        keeps_room: checkpoints leave room for the archive and its export.
        export_bytes: what the export needs on the disk of the checkpoints.
        wait_minutes: how long the run's end waits for disk space, if its weights are only in memory.
        may_copy: the run's memory plan has room for the copy of the state that a background save needs.
        before_save: may add to the model's config.
        on_saved: is called on rank 0 with the step of each complete checkpoint.
    """

    keeps_room: bool = True
    export_bytes: int = 0
    wait_minutes: float = 30.0
    may_copy: bool = True
    before_save: Callable[[], object] = lambda: None
    on_saved: Callable[[int], object] = lambda step: None


@dataclass
class _Save:
    """The state of one save."""

    step: int
    ranking: Ranking
    is_end: bool
    has_deleted_replaced: bool = False


def custom_save_ckpt_func(
    self: Any, trainer: Any, pl_module: Any, monitor_candidates: dict, is_train_end: bool = False,
    save_top_only: bool = False,
) -> None:  # fmt: skip
    """Save the top-k and the last checkpoint through NeMo's checkpoint callback. Collective over all ranks.

    On return both are on disk; within the trainer's `fit` the writes are still in flight. A checkpoint that does not
    fit beside the final model is skipped with a warning, and the older ones stay.

    Args:
        self: the `NeMoModelCheckpoint` callback.
        monitor_candidates: metric name -> tensor; determines checkpoint names and the top-k ranking. The RS counters
            among them are also stored in the checkpoint.
        is_train_end: also run the callback's end hook, which writes the final `.nemo`.
        save_top_only: skip the last checkpoint.

    Raises:
        OSError: on every rank, if any rank could not write this checkpoint or the previous one.
        ConfigError: the disk is too full for the final `.nemo`, and stays so; see `FinalWrite`.
    """
    if not isinstance(checkpoints_of(self), RunCheckpoints):  # the script has bound this function itself
        self.run_checkpoints = RunCheckpoints(self, trainer, pl_module)
    self.run_checkpoints.save(monitor_candidates, is_train_end, save_top_only)


class RunCheckpoints(Checkpoints):
    """The saves of a run with NeMo's checkpoint callback. Its methods are collective over all ranks.

    Args:
        best_can_resume: False leaves the optimizer's state out of the best checkpoints, where there is a last one.
    """

    def __init__(self, callback: Any, trainer: Any, model: Any, best_can_resume: bool = True):
        super().__init__(callback)
        self.options = SaveOptions()
        self._trainer, self._model, self._writer = trainer, model, BackgroundSave(trainer, best_can_resume)
        self._save = _Save(0, Ranking({}), is_end=False)
        self._unsaved_best: tuple[int, float] | None = None  # the step and the score of a best model that was skipped

    def save(self, candidates: dict, is_end: bool = False, save_top_only: bool = False) -> None:
        """Write a checkpoint and, if `is_end`, the final archive; see `custom_save_ckpt_func`."""
        self.advance(wait=True)
        check_finite(self._model.named_parameters())
        self.options.before_save()
        self._model.rs_trainer_state = {name: int(candidates[name]) for name in COUNTERS if name in candidates}
        ranking = Ranking.of(self._callback, self._trainer, candidates, save_top_only)
        self._save, self.has_failed = _Save(self._model.rs_trainer_state.get("step", 0), ranking, is_end), False
        disk = self._measure_disk()
        for action in plan_save(disk, is_end, self._wants_best):
            if action is Action.WRITE_CHECKPOINT and ranking.folders:
                self._write_checkpoint()
            elif action is Action.SKIP_CHECKPOINT:
                self._give_up_checkpoint(_lack_of_room(disk))
            elif action is Action.DELETE_REPLACED:
                self._delete_replaced()
            elif action is Action.DELETE_ARCHIVE:
                self._delete_spare_archive()
            elif action is Action.WRITE_LAST_MODEL:
                self._final_write().run(self._write_last_model, is_only_copy=True)
            elif action is Action.WRITE_RESULT:
                self._write_result()

    def advance(self, wait: bool = False) -> None:
        if not self._writer.is_pending:
            if self._is_expected and self.options.may_copy and (self.keeps_last or self._callback.save_top_k):
                self._writer.get_memory_ready()
            return
        with self._surviving_a_full_disk():
            self._writer.advance(wait)
            if not self._writer.is_pending and is_global_rank_zero():
                for logger in self._trainer.loggers:
                    logger.after_save_checkpoint(proxy(self._callback))
                self.options.on_saved(self._save.step)

    def finish(self) -> None:
        """Write the final archive if it is missing, is of an earlier end, or has the last model in place of the best.

        Raises:
            ConfigError: the disk is too full for it.
        """
        path, wants_best = self._archive, self._wants_best
        if not self._callback.save_nemo_on_train_end:
            return
        if from_first_process(lambda: is_current(path, wants_best) or is_ahead_of_checkpoints(path)):
            return
        self.options.before_save()
        self._save = _Save(from_first_process(lambda: last_saved_step(path) or 0), Ranking({}), is_end=True)
        needed = self._archive_bytes
        if from_first_process(lambda: free_bytes(path) < needed):
            self._delete_spare_archive()
        has_best = wants_best and self._callback.best_model_path
        self._final_write().run(self._write_best_model if has_best else self._write_last_model, is_only_copy=False)

    def forgo_export(self) -> None:
        self.options = replace(self.options, export_bytes=0)

    def archive_would_keep(self, step: int) -> bool:
        writes_archive = bool(self._callback.save_nemo_on_train_end)
        return writes_archive and from_first_process(lambda: step > steps_in_archive(self._archive))

    def where_is_model(self) -> str:
        if self.has_failed and self._save.is_end:
            return f"the model is in {self._archive}; the same command repeats the unsaved steps"
        if self.keeps_last and self._callback.last_model_path:
            return CONTINUES + ", and repeats the unsaved steps" * self.has_failed
        if not self.keeps_last and self._callback.save_nemo_on_train_end:
            return f"the model is in {self._archive}"
        return "its last state is not saved"

    # Measuring

    @property
    def _archive(self) -> Path:
        return Path(self._callback._format_nemo_checkpoint_name())

    @property
    def _wants_best(self) -> bool:
        return bool(self._callback.save_best_model and self._callback.save_nemo_on_train_end)

    @functools.cached_property
    def _content_of_archive(self) -> tuple[int, int]:
        """The bytes of the weights, and of the files that are bundled with them."""
        bundled = bundled_bytes(getattr(self._model, "restored_from", None))
        return stored_bytes(self._model.sharded_state_dict()), bundled

    @property
    def _archive_bytes(self) -> int:
        return archive_bytes(*self._content_of_archive, self._archive.parent)

    def _replaced(self) -> list[Path]:
        """Return the existing checkpoints in the run's folder that this save replaces."""
        paths, folder = {*self._save.ranking.obsolete, *self._save.ranking.folders}, self._archive.parent.resolve()
        return [path for path in paths if path.is_dir() and path.parent.resolve() == folder]

    def _measure_disk(self, checkpoint_bytes: int = 0) -> Disk:
        """Return rank 0's view of the disk. The new checkpoint counts as at least as large as those that exist."""
        archive, needed = self._archive, self._archive_bytes if self._callback.save_nemo_on_train_end else 0

        def measure() -> Disk:
            existing = filter(is_complete, archive.parent.glob("[!.]*") if self._save.ranking.folders else ())
            num_versions = 1 if self._writer.best_can_resume else len(self._save.ranking.folders)
            sizes = [checkpoint_size(path, num_versions) for path in existing]
            is_outdated = needed and archive.is_file() and steps_in_archive(archive) <= self._save.step
            is_outdated = is_outdated and self.keeps_last  # or the new checkpoint may not make the archive spare
            return Disk(
                free=free_bytes(archive) + bytes_left_over(archive.parent),
                checkpoint=max([checkpoint_bytes, *sizes]),
                replaced=freed_by_deleting(*self._replaced()),
                archive=needed,
                export=self.options.export_bytes,
                old_archive=freed_by_deleting(archive) if is_outdated else 0,
                is_old_archive_spare=bool(is_outdated and spare_bytes(archive)),
                keeps_room=self.options.keeps_room,
            )

        return from_first_process(measure)

    # Checkpoints

    def _write_checkpoint(self) -> None:
        """Begin to write the checkpoint, and wait for that unless training can go on meanwhile."""
        save = self._save

        def check_size(num_bytes: int) -> None:  # the size of a run's first checkpoint is known only now
            if not save.has_deleted_replaced and not (disk := self._measure_disk(num_bytes)).checkpoint_fits:
                raise _lack_of_room(disk)

        copies = not save.is_end and self.options.may_copy and self._writer.has_room_for_copy
        with self._surviving_a_full_disk():
            weights_only = self._callback.save_weights_only
            self._writer.start(save.ranking.folders, save.ranking.obsolete, weights_only, copies, check_size)
        if not (copies and self.is_in_background) and self._writer.is_pending:
            self.advance(wait=True)

    @contextlib.contextmanager
    def _surviving_a_full_disk(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._give_up_checkpoint(error)

    def _give_up_checkpoint(self, error: OSError) -> None:
        """Take the checkpoint out of the ranking. Warn if the disk is full, and raise any other `error`."""
        save, callback = self._save, self._callback
        if save.ranking.is_best and callback.monitor and self._is_better_than_unsaved(callback.best_model_score):
            self._unsaved_best = save.step, float(callback.best_model_score)
        save.ranking.undo(callback, save.has_deleted_replaced)
        self.has_failed = True
        if error.errno not in DISK_IS_FULL:
            raise error
        since = f"since {Path(callback.last_model_path).stem}" if callback.last_model_path else "so far"
        risk = f"a crash would now lose the steps {since}"
        risk += ", and this step cannot be kept as the best" * save.ranking.is_best
        if save.is_end:
            risk = f"this run cannot be continued without repeating the steps {since}"
        if is_global_rank_zero():
            log.warning(f"{error.strerror}; {risk}")

    def _is_better_than_unsaved(self, score: Any) -> bool:
        sign = -1 if self._callback.mode == "min" else 1
        return self._unsaved_best is None or sign * float(score) >= sign * self._unsaved_best[1]

    def _delete_replaced(self) -> None:
        """Move the checkpoints that this save replaces among the incomplete ones, which the writer deletes first."""
        self._save.has_deleted_replaced = True
        note("disk       the archive has this step, so its checkpoint can now take the room of the last one")
        with failing_on_all_ranks():
            for path in self._replaced() if is_global_rank_zero() else ():
                (path.parent / PARTIAL).mkdir(exist_ok=True)
                path.rename(path.parent / PARTIAL / f".{path.name}")

    # The archive

    def _delete_spare_archive(self) -> None:
        with failing_on_all_ranks():
            if is_global_rank_zero() and spare_bytes(self._archive):
                self._archive.unlink()

    def _final_write(self) -> FinalWrite:
        last = newest_complete_checkpoint(self._archive.parent, settles=False)
        return FinalWrite(self._trainer, self._archive, self._archive_bytes, self.options.wait_minutes, last)

    def _write_result(self) -> None:
        """Write the archive with the last model or the best that is left, and say if that is not the best of all."""
        save, callback, unsaved = self._save, self._callback, self._unsaved_best
        is_in_archive = self.has_failed and save.has_deleted_replaced  # which has the only copy of the last model
        is_last_the_best = not callback.best_model_path or (self.has_failed and save.ranking.is_best)
        takes_checkpoint = self._wants_best and not is_last_the_best and not is_in_archive
        if not is_in_archive:
            write = self._write_best_model if takes_checkpoint else self._write_last_model
            self._final_write().run(write, is_only_copy=self.has_failed or not self.keeps_last)
        if not (self._wants_best and is_global_rank_zero()):
            return
        step = step_of_archive(self._archive) or save.step
        is_surpassed = takes_checkpoint and self._is_better_than_unsaved(callback.best_model_score)
        if is_in_archive and not is_last_the_best:
            log.warning(
                f"{self._archive} has step {step} in place of the best model, because no checkpoint has that step; the "
                f"best is in {ckpt_to_dir(callback.best_model_path)}"
            )
        elif unsaved and unsaved[0] != step and not is_surpassed:
            log.warning(
                f"{self._archive} has step {step} in place of the best step, {unsaved[0]}, because the disk had no "
                "room for the checkpoint of that step"
            )

    def _write_best_model(self) -> None:
        """Copy the best checkpoint's model into the archive. NeMo would load it first, with the optimizer's state."""
        failure = None
        if is_global_rank_zero():
            best = ckpt_to_dir(self._callback.best_model_path)
            try:
                write_archive(best, self._archive, like=self._model.restored_from, run_step=self._save.step)
            except Exception as error:
                failure = error
        raise_on_all_ranks(failure)

    def _write_last_model(self) -> None:
        """Write the model in memory to the archive, through the callback's end hook."""
        callback, trainer = self._callback, self._trainer
        if "rs" in self._model.cfg:
            OmegaConf.update(self._model.cfg, RUN_STEP, self._save.step or None, force_add=True)
        # The hook must not save with the metrics of Lightning's loop, load the best model, or rename the old archive.
        callback._last_checkpoint_saved = callback._last_checkpoint_saved or callback.last_model_path or "none"
        before = trainer.val_check_interval, callback.save_best_model, callback._enable_version_counter
        loads_best = callback.save_best_model and not self._wants_best  # for a script that then saves the model itself
        trainer.val_check_interval, callback.save_best_model, callback._enable_version_counter = 0, loads_best, False
        try:
            callback.on_train_end(trainer, self._model)
        finally:
            trainer.val_check_interval, callback.save_best_model, callback._enable_version_counter = before


def _lack_of_room(disk: Disk) -> OSError:
    """Return the error for a checkpoint that does not fit."""
    lack = f"it needs {size_in_words(disk.checkpoint)}, and {size_in_words(disk.free)} are free"
    if disk.checkpoint <= disk.free:
        reserved = max(disk.archive, disk.free + disk.old_archive - disk.room)
        lack += f", but the final model, which needs {size_in_words(reserved)}, would then not fit"
    return OSError(errno.ENOSPC, f"the checkpoint could not be written: {lack}")
