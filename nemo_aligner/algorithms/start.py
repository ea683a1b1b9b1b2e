"""Begins or resumes a run: the work before its first step, and the signal and error handling around all steps."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from megatron.core import parallel_state

from nemo_aligner.algorithms.position import Position
from nemo_aligner.algorithms.recovery import Recovery
from nemo_aligner.algorithms.validation import Validator
from nemo_aligner.checkpoint.in_flight import checkpoints_of
from nemo_aligner.common.flag_names import named, run_folder_setting
from nemo_aligner.common.log import note
from nemo_aligner.common.words import counted
from nemo_aligner.distributed.agreement import from_first_process
from nemo_aligner.errors import CommandFailed
from nemo_aligner.monitoring.monitor import Monitor
from nemo_aligner.monitoring.report.earlier_scores import first_comparable_step
from nemo_aligner.monitoring.report.run_files import VALIDATIONS


@dataclass(frozen=True)
class Start:
    """The setup of the trainer's `fit` for one launch of a new or resumed run.

    Attributes:
        callback: the checkpoint callback.
        save: the trainer's method that saves a checkpoint.
    """

    position: Position
    model: Any
    monitor: Monitor
    recovery: Recovery
    validator: Validator
    callback: Any
    save: Callable[..., None]

    @contextlib.contextmanager
    def supervised(self) -> Iterator[None]:
        """Start the run's timer, handle signals and errors within the block, and save before an early end."""
        position = self.position
        position.is_time_up = False
        with (
            self.recovery.supervising(position, self.callback),
            self.monitor.running(),
            self.recovery.saving_on_early_end(position, self.callback, self.save, self.model.finish_inference),
        ):
            position.run_timer.start_time()
            if self.model.has_time_limit_per_run:
                position.run_timer.count_from_process_start()
            yield

    def begin_or_resume(self, run_validation: Callable[[], dict | None]) -> None:
        """Do the work that precedes the training loop, and print a note if no step is left to train.

        A new run validates its starting model, if that is configured. A resumed run catches up on what its previous
        launch left undone after the last step: a validation and the checkpoint that follows it, or the final model
        archive. If its reward has changed, it validates and ranks its current model, with which later ones compare.
        """
        position, step, loop = self.position, self.position.step, self.position.loop_settings
        self.model.seed_step(step)  # for a validation before the first step
        is_validation_pending = step > 0 and any(self.recovery.unscored.is_pending(x, step) for x in VALIDATIONS)
        self.monitor.resume(step, repeats_validation=step == 0 or is_validation_pending)
        has_stopped = not is_validation_pending and self.validator.stop_if_good()
        self.validator.timer.start()
        lacks_baseline = self._lacks_baseline()
        if is_validation_pending or lacks_baseline:
            self.validator.run(run_validation)
            _, saves, is_train_end = position.what_is_due()
            if saves or lacks_baseline:
                self.save(self.monitor.report.measured(), is_train_end)
            self.monitor.report.end_step(step)
        elif step > 0 and step >= position.max_steps:
            checkpoints_of(self.callback).finish()
        elif step == 0 and loop.val_at_start and loop.val_check_interval > 0:
            self.validator.run(run_validation)
        if step >= position.max_steps and not (is_validation_pending or has_stopped):
            note(
                f"{position.step_in_words()} nothing left to train; raise {named('trainer.rs.max_steps')} or "
                f"{named('trainer.rs.max_epochs')}, or give another folder ({run_folder_setting()})"
            )

    def _lacks_baseline(self) -> bool:
        """Return whether the run's scores were set aside at this step, and it has no new one yet. Collective."""
        folder, position = self.monitor.rollout_log.folder, self.position
        if folder is None or self.monitor.held_out.validations or position.loop_settings.val_check_interval <= 0:
            return False
        return 0 < position.step == from_first_process(lambda: first_comparable_step(folder.parent))

    def check_has_trained(self) -> None:
        """Raise CommandFailed if the run has not changed any weight yet.

        It may go on until `trainer.rs.max_idle_steps` or its last step, whose checkpoint would make it a finished run.
        """
        position, limit = self.position, self.position.loop_settings.max_idle_steps
        if limit and position.is_untrained and position.step >= min(limit, position.max_steps):
            cause = self.monitor.selection.cause or "no token was in the loss"
            if position.num_skipped_updates:
                cause = "the gradients were NaN or infinite; check the loss"
            raise CommandFailed(f"{counted(position.step, 'step')} trained on nothing, so there is no model: {cause}")

    def max_tokens_left(self, num_per_prompt: int, num_per_validation: int) -> int:
        """Return how many tokens a replica samples in the rest of the run if every response reaches the length limit.

        A response is assumed to have one turn.

        Args:
            num_per_prompt: the number of responses that are sampled for each training prompt.
            num_per_validation: the number of responses that are sampled in one validation, over all replicas.
        """
        position = self.position
        num_steps = position.max_steps - max(position.step, position.num_sft_steps)
        num_responses = num_steps * position.num_prompts_per_step * num_per_prompt
        if (interval := position.loop_settings.val_check_interval) > 0:
            num_responses += (1 + (position.max_steps - position.step) // interval) * num_per_validation
        return num_responses * self.model.length_params["max_length"] // parallel_state.get_data_parallel_world_size()
