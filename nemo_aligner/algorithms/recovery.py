"""How a run ends early without losing work, and how the next start takes that work up."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from megatron.core import parallel_state

from nemo_aligner.algorithms.step_store import ENDS_OF_A_RUN, StepStore, UnscoredRollouts
from nemo_aligner.checkpoint.in_flight import advance_save, place_of_model, saving_in_background
from nemo_aligner.distributed.agreement import get_model_parallel_src_rank
from nemo_aligner.distributed.out_of_memory import OutOfMemory, OutOfMemoryOnAllRanks, explaining_out_of_memory
from nemo_aligner.distributed.termination import StopRequested, TerminationWatch
from nemo_aligner.flag_names import named, run_folder_setting
from nemo_aligner.log import note
from nemo_aligner.rollout import Rollout
from nemo_aligner.tensors import gc_frozen

if TYPE_CHECKING:
    from nemo_aligner.algorithms.rs import RSTrainer


class Recovery:
    """Signals, errors, background saves and journals of a trainer.

    Attributes:
        unscored: the journals of interrupted phases.
        untrained: the current step's rollouts once they are sampled, without unscored surplus.
    """

    def __init__(self, trainer: "RSTrainer", rm: Any, folder: Path | None):
        self._trainer, self._saved_step = trainer, 0
        self.termination = TerminationWatch()
        self.untrained: list[Rollout] | None = None
        environment = getattr(getattr(trainer.model, "environments", None), "environment", None)
        self.unscored = UnscoredRollouts(
            folder, get_model_parallel_src_rank(), _made_with(trainer, rm), environment,
            getattr(rm, "sees_reasoning", True),
        )  # fmt: skip

    def store(self, split: str, repetition: int = 0) -> StepStore:
        """For the current step's phase "train" or "val", which an override has sampled `repetition` times before."""
        return StepStore(self._trainer.monitor.rollout_log, self.unscored, split, self._trainer.step, repetition)

    def sync(self, is_done: bool = True) -> bool:
        """Whether all ranks are done. Also answers SIGTERM and advances a background save. Collective over the job."""
        self.advance_save()
        self._trainer.monitor.progress.refresh()
        return self.termination.sync(is_done)

    def advance_save(self) -> None:
        with self._trainer.timer("checkpoint"):
            advance_save(self._trainer.ckpt_callback)

    def note_saved(self, is_train_end: bool) -> None:
        """The current step has its checkpoint."""
        if self._keeps_last_checkpoint or is_train_end:
            self._saved_step = self._trainer.step

    @contextlib.contextmanager
    def supervising(self) -> Iterator[None]:
        """Context manager for all steps: handles signals, saves in the background, and saves before an early end."""
        trainer = self._trainer
        self._saved_step, trainer.is_time_up = trainer.step, False
        self.unscored.drop_later(trainer.step)
        num_steps = trainer.max_steps if trainer.loop_settings.max_minutes is None else None
        with (
            self.termination.watching(),
            saving_in_background(trainer.ckpt_callback, ENDS_OF_A_RUN, trainer.saves_before_end),
            gc_frozen(),
            trainer.monitor.running(num_steps, trainer.step),
        ):
            try:
                trainer.run_timer.start_time()
                if getattr(trainer.model, "has_time_limit_per_run", False):
                    trainer.run_timer.count_from_process_start()
                with explaining_out_of_memory("training"):
                    yield
                if trainer.step < trainer.max_steps:
                    self._end_early(trainer.reason_to_pause)
            except ENDS_OF_A_RUN as end:
                trainer.model.finish_inference()
                if isinstance(end, StopRequested):
                    self._end_early(f"stopped by {end.sender}", rollouts=str(end))
                else:
                    self._end_early("stopped by an error")
                raise
            except OutOfMemory as error:
                if torch.distributed.get_world_size() == 1:
                    advance_save(trainer.ckpt_callback, wait=True)
                raise OutOfMemory(f"{error}; {self._place_of_model()}") from error

    @contextlib.contextmanager
    def repeatable_step(self) -> Iterator[None]:
        """Context manager for a step that the next start repeats; with its rollouts, if it runs out of memory."""
        trainer, self.untrained = self._trainer, None
        consumed_samples, num_updates = trainer.consumed_samples, trainer.rs_optimization_step
        try:
            with explaining_out_of_memory("training"):
                yield
        except BaseException as error:
            trainer.consumed_samples = consumed_samples
            is_ahead = trainer.step > self._saved_step
            if not isinstance(error, OutOfMemory) or self.untrained is None:
                raise
            if is_ahead and not isinstance(error, OutOfMemoryOnAllRanks):
                raise  # the next start begins at an earlier step, with other weights
            where = self.unscored.save("train", trainer.step, self.untrained)
            if is_ahead and trainer.rs_optimization_step > num_updates:
                where += f"; the checkpoint of step {trainer.step} includes some of the next step's optimizer steps"
            raise type(error)(f"{error}{where}") from error

    def finish_earlier_start(self, validate: Callable[[], None], stop_if_good: Callable[[], bool]) -> None:
        """Finish what an earlier start left undone; validate before the first step if configured."""
        trainer, step, loop = self._trainer, self._trainer.step, self._trainer.loop_settings
        is_validation_pending = step > 0 and self.unscored.is_pending("val", step)
        trainer.monitor.resume(step, repeats_validation=step == 0 or is_validation_pending)
        has_stopped = not is_validation_pending and stop_if_good()
        trainer.timer.start()
        if is_validation_pending:
            validate()
            _, saves, is_train_end = trainer.what_is_due()
            if saves:
                trainer.save(trainer.monitor.report.measured(), is_train_end)
            trainer.monitor.report.end_step(step)
        elif step > 0 and step >= trainer.max_steps and hasattr(trainer.ckpt_callback, "write_missing_archive"):
            trainer.ckpt_callback.write_missing_archive()
        elif step == 0 and loop.val_at_start and loop.val_check_interval > 0:
            validate()
        if step >= trainer.max_steps and not (is_validation_pending or has_stopped):
            note(
                f"step {step} of {trainer.max_steps}: nothing left to train; raise {named('trainer.rs.max_steps')} or "
                f"{named('trainer.rs.max_epochs')}, or give another folder ({run_folder_setting()})"
            )

    def _end_early(self, reason: str, rollouts: str = "") -> None:
        """Save what is not saved yet: a checkpoint or, if the run keeps no last one, the archive. Say where it is.

        `rollouts`: the same about rollouts, from `UnscoredRollouts.save`.
        """
        trainer, callback = self._trainer, self._trainer.ckpt_callback
        advance_save(callback, wait=True)
        if trainer.step > self._saved_step or getattr(getattr(callback, "background_save", None), "has_failed", False):
            trainer.save(is_train_end=not self._keeps_last_checkpoint)
            advance_save(callback, wait=True)
        left = self._place_of_model()
        if trainer.step == 0 or self._keeps_last_checkpoint:  # otherwise the next start does not come by this step
            left += rollouts
        note(f"{trainer.step_in_words()} {reason}; {left}")

    def _place_of_model(self) -> str:
        return place_of_model(self._trainer.ckpt_callback) if self._trainer.step > 0 else "no step is complete"

    @property
    def _keeps_last_checkpoint(self) -> bool:
        return getattr(self._trainer.ckpt_callback, "save_last", True)


def _made_with(trainer: "RSTrainer", rm: Any) -> dict[str, object]:
    """What saved rollouts and their rewards depend on."""
    model, is_adaptive = trainer.model, trainer.max_rollouts_per_prompt is not None
    return {
        "sampling_params": model.sampling_params,
        "length_params": model.length_params,
        "num_rollouts_per_prompt": None if is_adaptive else trainer.num_rollouts_per_prompt,
        "val_sampling_params": model.val_sampling_params or None,
        "data_parallel_size": parallel_state.get_data_parallel_world_size(),
        "reward": getattr(rm, "description", None),
        "environment": getattr(getattr(model, "environments", None), "description", None),
        "model.seed": model.cfg.get("seed"),
        "pretrained_checkpoint.restore_from_path": getattr(model, "restored_from", None),
        "model.peft.restore_from_path": (model.cfg.get("peft") or {}).get("restore_from_path"),
    }
