"""Atomic training checkpoints, and the choice of the checkpoint to resume from.

A checkpoint is a folder that megatron-core writes from all ranks. It is written under a temporary name, synced to disk
and then renamed; only then is an older one removed. `background_save` implements the write; this module decides which
checkpoints are written and when.
"""

import contextlib
import copy
import math
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import torch
from nemo.utils.callbacks import NeMoModelCheckpoint
from nemo.utils.get_rank import is_global_rank_zero
from nemo.utils.model_utils import ckpt_to_dir
from omegaconf import OmegaConf
from pytorch_lightning import Trainer

from nemo_aligner.checkpoint.background_save import LAST_FILE, PARTIAL, BackgroundSave
from nemo_aligner.checkpoint.full_disk import write_final_model
from nemo_aligner.checkpoint.in_flight import COUNTERS, advance_save, failing_on_all_ranks, surviving_a_full_disk
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_counters
from nemo_aligner.checkpoint.to_archive import RUN_STEP, step_of_archive, write_archive
from nemo_aligner.compat.megatron.checkpoint_writer import raise_on_all_ranks
from nemo_aligner.distributed.agreement import from_first_process
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.errors import ConfigError
from nemo_aligner.log import log

# Attributes in which Lightning's callback tracks the checkpoints that it has written.
CALLBACK_STATE = (
    "best_k_models", "kth_best_model_path", "kth_value", "best_model_path", "best_model_score", "last_model_path",
)  # fmt: skip


def custom_save_ckpt_func(
    self, trainer, pl_module, monitor_candidates: dict, is_train_end: bool = False, save_top_only: bool = False
) -> None:
    """Save the top-k and the last checkpoint through NeMo's checkpoint callback. Collective over all ranks.

    On return both are on disk; within `saving_in_background` the writes are still in flight. A save that does not fit
    beside the final model is reported as failed, the older checkpoints stay, and the run continues.

    Args:
        self: the `NeMoModelCheckpoint` callback.
        monitor_candidates: metric name -> tensor; determines checkpoint names and the top-k ranking. The RS counters
            among them are also stored in the checkpoint.
        is_train_end: also run the callback's end hook, which writes the final `.nemo`.
        save_top_only: skip the last checkpoint.

    Raises:
        OSError: on every rank, if any rank could not write this checkpoint or the previous one.
        ConfigError: the disk is too full for the final `.nemo`, and stays so; see `write_final_model`.
    """
    advance_save(self, wait=True)
    _before_save(self)
    pl_module.rs_trainer_state = {
        name: int(monitor_candidates[name]) for name in COUNTERS if name in monitor_candidates
    }
    if not hasattr(self, "background_save"):  # the script bound this function itself
        self.background_save = BackgroundSave(trainer)
    save, step = self.background_save, pl_module.rs_trainer_state.get("step")
    save.is_last, has_archive = is_train_end, bool(self.save_nemo_on_train_end)
    if is_train_end and has_archive and _needs_room_of_last(self):
        # The last checkpoint may go only once newer weights are on disk.
        write_final_model(self, partial(_end_training, self, trainer, pl_module, step), is_only_copy=True)
        _discard_last(self)
        _save(self, trainer, monitor_candidates, save_top_only, has_archive_left=False)
        if is_global_rank_zero():
            Path(self._format_nemo_checkpoint_name()).touch()  # or `is_current` would take it for an earlier end's
        return
    _save(self, trainer, monitor_candidates, save_top_only, has_archive_left=has_archive)
    if is_train_end:
        is_only_copy = save.has_failed or not self.save_last
        write_final_model(self, partial(_end_training, self, trainer, pl_module, step), is_only_copy)


def _save(callback, trainer: Trainer, monitor_candidates: dict, save_top_only: bool, has_archive_left: bool) -> None:
    """Begin to write the top-k and the last checkpoint, and wait for that unless the save is in the background."""
    save, monitor = callback.background_save, callback.monitor
    save.has_failed = save.has_lost_best = False
    save.callback_state = {name: copy.copy(getattr(callback, name)) for name in CALLBACK_STATE}
    with _recording(callback) as (folders, obsolete):
        why_not_ranked = _why_not_ranked(monitor, monitor_candidates)
        if why_not_ranked is None:
            callback._save_topk_checkpoint(trainer, monitor_candidates)
        elif callback.save_top_k != 0:
            is_unvalidated = not any(name.startswith("val_") for name in monitor_candidates)
            names = ", ".join(sorted(monitor_candidates))
            hint = "" if monitor in monitor_candidates else f"; the available metrics are {names}"
            (log.info if is_unvalidated else log.warning)(
                f"exp_manager.checkpoint_callback_params.monitor={monitor} {why_not_ranked} in this step, so this "
                f"checkpoint is not ranked by it{hint}"
            )
        if not save_top_only:
            # Lightning would put a zero in the name for a missing metric.
            callback._save_last_checkpoint(trainer, {monitor: torch.tensor(float("nan")), **monitor_candidates})
    if folders:
        with surviving_a_full_disk(callback):
            save.start(folders, obsolete, callback.save_weights_only, save.is_last, has_archive_left)
    if save.is_last or not save.is_in_background or not save.copies:
        advance_save(callback, wait=True)


def _end_training(callback, trainer: Trainer, pl_module, step: int | None) -> None:
    """Write the final `.nemo` through the callback's end hook. It may be repeated after a failure."""
    if callback.save_best_model and callback.save_nemo_on_train_end:
        _write_archive(callback, pl_module, step)
        return
    _note_step(pl_module, step)
    # Keep the hook from saving once more, with metrics of Lightning's loop, which does not run here.
    callback._last_checkpoint_saved = callback._last_checkpoint_saved or callback.last_model_path or "none"
    before = trainer.val_check_interval, callback._enable_version_counter
    trainer.val_check_interval, callback._enable_version_counter = 0, False  # it would rename an earlier archive first
    try:
        callback.on_train_end(trainer, pl_module)
    finally:
        trainer.val_check_interval, callback._enable_version_counter = before


def _needs_room_of_last(callback: NeMoModelCheckpoint) -> bool:
    """Return whether the final checkpoint fits only in place of the last one. Collective over all ranks."""
    if not callback.last_model_path or callback.save_best_model:  # whose archive may have older weights
        return False
    last, folder, save = ckpt_to_dir(callback.last_model_path), Path(callback.dirpath), callback.background_save
    files = [file.stat() for file in last.rglob("*")] if last.parent.resolve() == folder.resolve() else []
    freed = sum(status.st_size for status in files if status.st_nlink == 1)  # the best checkpoint may share files
    now, without_last = (save.lack_of_room(folder, has_archive_left=True, freed=each) for each in (0, freed))
    return over_ranks("MAX", int(now is not None and without_last is None)) == 1


def _discard_last(callback: NeMoModelCheckpoint) -> None:
    """Move the last checkpoint among the incomplete ones, which the next save deletes first. Collective."""
    last, callback.last_model_path = ckpt_to_dir(callback.last_model_path), ""
    with failing_on_all_ranks():
        if is_global_rank_zero():
            (last.parent / PARTIAL).mkdir(exist_ok=True)
            last.rename(last.parent / PARTIAL / f".{last.name}")


def is_ahead_of_archive(self, step: int) -> bool:
    """Return whether the run writes a final `.nemo`, and has none of this or a later step. Collective over all ranks.

    Args:
        self: the `NeMoModelCheckpoint` callback.
    """
    path = Path(self._format_nemo_checkpoint_name())
    return bool(self.save_nemo_on_train_end) and from_first_process(lambda: step > steps_in_archive(path))


def is_ahead_of_checkpoints(archive: Path) -> bool:
    """Return whether a run's `.nemo` has a later step than any checkpoint beside it, as after a full disk."""
    return steps_in_archive(archive) > (_last_step(archive) or 0)


def steps_in_archive(archive: Path) -> int:
    """Return the steps that a run had done when it wrote its final `.nemo`; 0 if that is missing or does not say."""
    try:
        return step_of_archive(archive, RUN_STEP) or 0
    except ConfigError:
        return 0


def _before_save(callback: NeMoModelCheckpoint) -> None:
    """Call the callback's `before_save`, if it has one, which may add to the model's config."""
    if (before_save := getattr(callback, "before_save", None)) is not None:
        before_save()


def _note_step(pl_module, step: int | None) -> None:
    if "rs" in pl_module.cfg:
        OmegaConf.update(pl_module.cfg, RUN_STEP, step, force_add=True)


def _write_archive(callback: NeMoModelCheckpoint, pl_module, step: int | None) -> None:
    """Write the final `.nemo`: of the last model or, with `save_best_model`, of the best that was kept.

    NeMo would load the best into the model for that, with the optimizer's state. Collective over all ranks.
    """
    path, best, save = callback._format_nemo_checkpoint_name(), callback.best_model_path, callback.background_save
    if not (callback.save_best_model and best) or (save.has_lost_best and save.is_last):
        _note_step(pl_module, step)
        pl_module.save_to(path)
        return
    failure = None
    if is_global_rank_zero():
        try:
            write_archive(ckpt_to_dir(best), Path(path), like=pl_module.restored_from, run_step=step)
        except Exception as error:
            failure = error
    raise_on_all_ranks(failure)


def _why_not_ranked(monitor: str | None, candidates: dict) -> str | None:
    if monitor is None:
        return None
    if monitor not in candidates:
        return "was not measured"
    value = float(candidates[monitor])
    # NeMo parses the value from the checkpoint's name, and a value without digits would crash every later start.
    return None if math.isfinite(value) else f"is {value}"


def is_current(archive: Path, holds_best: bool) -> bool:
    """Whether the last end of a run has left its `.nemo`, with the best model or with the last."""
    last_saved = max((file.stat().st_mtime for file in archive.parent.glob(f"*/{LAST_FILE}")), default=0)
    if not archive.exists() or archive.stat().st_mtime < last_saved:
        return False
    try:
        is_of_last_step = step_of_archive(archive, RUN_STEP) in (None, _last_step(archive))  # a copy has other times
        return is_of_last_step and (step_of_archive(archive) is not None) == holds_best
    except ConfigError:  # it is damaged
        return False


def _last_step(archive: Path) -> int | None:
    """Return the step of the newest checkpoint beside a run's `.nemo`; None if there is none."""
    last = newest_complete_checkpoint(archive.parent, settles=False)
    return None if last is None else read_counters(last)["step"]


def write_missing_archive(self, pl_module) -> None:
    """Write the final `.nemo` if the run was killed after its last checkpoint but before the `.nemo`.

    One that is older than the last checkpoint is from an earlier end of the run, as is one that holds the last model
    where the best is wanted, or the reverse.

    Collective over all ranks.

    Args:
        self: the `NeMoModelCheckpoint` callback.

    Raises:
        ConfigError: the disk is too full for it; on rank 0 or on all ranks.
    """
    path = Path(self._format_nemo_checkpoint_name())
    is_missing = [is_global_rank_zero() and self.save_nemo_on_train_end and not is_current(path, self.save_best_model)]
    is_missing[0] = is_missing[0] and not is_ahead_of_checkpoints(path)
    torch.distributed.broadcast_object_list(is_missing, src=0)
    if is_missing[0]:
        _before_save(self)
        write_final_model(self, partial(_write_archive, self, pl_module, _last_step(path)), is_only_copy=False)


@contextlib.contextmanager
def _recording(callback: NeMoModelCheckpoint) -> Iterator[tuple[list[Path], list[Path]]]:
    """Context manager in which the callback updates its state, but only lists what it would save and remove.

    Disables the version counter: a checkpoint replaces an existing one of the same name.
    """
    folders, obsolete = [], []

    def save(trainer, filepath: str) -> None:
        folders.insert(0, ckpt_to_dir(filepath))
        callback._last_checkpoint_saved = filepath

    def remove(trainer, filepath: str) -> None:
        obsolete.append(ckpt_to_dir(filepath))

    callback._save_checkpoint, callback._remove_checkpoint = save, remove
    version_counter, callback._enable_version_counter = callback._enable_version_counter, False
    try:
        yield folders, obsolete
    finally:
        del callback._save_checkpoint, callback._remove_checkpoint
        callback._enable_version_counter = version_counter
