"""Atomic training checkpoints, and the choice of the checkpoint to resume from.

A checkpoint is a folder that megatron-core writes from all ranks. It is written under a temporary name, synced to disk
and then renamed; only then is an older one removed. `background_save` implements the write; this module decides which
checkpoints are written and when.
"""

import contextlib
import copy
import math
import secrets
import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch
from nemo.utils.callbacks import NeMoModelCheckpoint
from nemo.utils.get_rank import is_global_rank_zero
from nemo.utils.model_utils import ckpt_to_dir
from omegaconf import OmegaConf
from pytorch_lightning import Trainer

from nemo_aligner.checkpoint.background_save import LAST_FILE, BackgroundSave
from nemo_aligner.checkpoint.in_flight import COUNTERS, DISK_IS_FULL, advance_save, surviving_a_full_disk
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_counters
from nemo_aligner.checkpoint.to_archive import RUN_STEP, step_of_archive, write_archive
from nemo_aligner.compat.megatron.checkpoint_writer import raise_on_all_ranks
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

    On return both are on disk; within `saving_in_background` the writes are still in flight. If the disk is full, the
    save is reported as failed, the older checkpoints stay, and the run continues.

    Args:
        self: the `NeMoModelCheckpoint` callback.
        monitor_candidates: metric name -> tensor; determines checkpoint names and the top-k ranking. The RS counters
            among them are also stored in the checkpoint.
        is_train_end: also run the callback's end hook, which writes the final `.nemo`.
        save_top_only: skip the last checkpoint.

    Raises:
        OSError: on every rank, if any rank could not write this checkpoint or the previous one.
        ConfigError: the disk is too full for the final `.nemo`; on rank 0 or on all ranks.
    """
    advance_save(self, wait=True)
    _before_save(self)
    pl_module.rs_trainer_state = {
        name: int(monitor_candidates[name]) for name in COUNTERS if name in monitor_candidates
    }
    if not hasattr(self, "background_save"):  # the script bound this function itself
        self.background_save = BackgroundSave(trainer)
    save = self.background_save
    save.has_failed, save.callback_state = False, {name: copy.copy(getattr(self, name)) for name in CALLBACK_STATE}
    with _recording(self) as (folders, obsolete):
        why_not_ranked = _why_not_ranked(self.monitor, monitor_candidates)
        if why_not_ranked is None:
            self._save_topk_checkpoint(trainer, monitor_candidates)
        elif self.save_top_k != 0:
            is_unvalidated = not any(name.startswith("val_") for name in monitor_candidates)
            names = ", ".join(sorted(monitor_candidates))
            hint = "" if self.monitor in monitor_candidates else f"; the available metrics are {names}"
            (log.info if is_unvalidated else log.warning)(
                f"exp_manager.checkpoint_callback_params.monitor={self.monitor} {why_not_ranked} in this step, so this "
                f"checkpoint is not ranked by it{hint}"
            )
        if not save_top_only:
            # Lightning would put a zero in the name for a missing metric.
            self._save_last_checkpoint(trainer, {self.monitor: torch.tensor(float("nan")), **monitor_candidates})
    if folders:
        with surviving_a_full_disk(self):
            save.start(folders, obsolete, self.save_weights_only, is_train_end)
    if is_train_end or not save.is_in_background or not save.copies:
        advance_save(self, wait=True)
    if is_train_end:
        # Keep the hook from saving once more, with metrics of Lightning's loop, which does not run here.
        self._last_checkpoint_saved = self._last_checkpoint_saved or self.last_model_path or "none"
        val_check_interval, trainer.val_check_interval = trainer.val_check_interval, 0
        step = pl_module.rs_trainer_state.get("step")
        with _explaining_a_full_disk(self, trainer if save.has_failed or not self.save_last else None):
            if self.save_best_model and self.save_nemo_on_train_end:
                _write_archive(self, pl_module, step)
            else:
                _note_step(pl_module, step)
                self.on_train_end(trainer, pl_module)
        trainer.val_check_interval = val_check_interval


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
    path, best = callback._format_nemo_checkpoint_name(), callback.best_model_path
    if not (callback.save_best_model and best):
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
    torch.distributed.broadcast_object_list(is_missing, src=0)
    if is_missing[0]:
        _before_save(self)
        with _explaining_a_full_disk(self):
            _write_archive(self, pl_module, _last_step(path))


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


@contextlib.contextmanager
def _explaining_a_full_disk(callback: NeMoModelCheckpoint, unsaved: Trainer | None = None) -> Iterator[None]:
    """Turn a full disk while writing the final `.nemo` into a `ConfigError`: no later save can make up for it.

    Args:
        unsaved: the trainer, if no checkpoint has its last weights. They are then written wherever there is room.
    """
    try:
        yield
    except OSError as error:
        if error.errno not in DISK_IS_FULL:
            raise
        path = Path(callback._format_nemo_checkpoint_name())
        problem = f"{path} could not be written ({error.strerror or error})"
        if unsaved is not None and (rescued := _rescue(unsaved, path.name)) is not None:
            raise ConfigError(f"{problem}; the last model is in {rescued} instead: move it to a safe place") from error
        raise ConfigError(
            f"{problem}; make room there and in {tempfile.gettempdir()}, and start the same command again, which "
            f"resumes from its last checkpoint, {callback.last_model_path or 'none'}"
        ) from error


def _rescue(trainer: Trainer, name: str) -> Path | None:
    """Write the model as an archive in the first of a few folders that has room. Collective over all ranks."""
    places = [Path.cwd(), Path.home()]
    places += [Path(tempfile.gettempdir())] if trainer.num_nodes == 1 else []  # all ranks write their shards there
    paths = [[place / f"rescued-{secrets.token_hex(4)}-{name}" for place in places]]
    torch.distributed.broadcast_object_list(paths, src=0)
    for path in paths[0]:
        with contextlib.suppress(OSError):
            trainer.lightning_module.save_to(str(path))
            return path
    return None
