"""Tracks a run's validation results, to warn when the model gets worse and to decide on early stopping."""

import torch

from nemo_aligner.common.flag_names import assigned
from nemo_aligner.common.words import step_name
from nemo_aligner.monitoring.report.validations import Validation, best_of, has_fallen, logged_validations
from nemo_aligner.monitoring.rollout_log import RolloutLog


class HeldOutWatch:
    """Tracks a run's validations, also across resumes, for early stopping and to warn of a worse model."""

    def __init__(self, stop_at_reward: float | None = None, patience: int | None = None, num_sft_steps: int = 0):
        """Begin with no recorded validations, and store the early stopping settings.

        Training should stop once the validation reward reaches `stop_at_reward`, or after `patience` validations
        without a new best.
        """
        self._stop_at_reward, self._patience, self._num_sft_steps = stop_at_reward, patience, num_sft_steps
        self.validations: list[Validation] = []
        self._has_fallen = False

    def restore(self, log: RolloutLog) -> None:
        """Load the validations that were logged before the run was resumed, if any. Collective over all ranks."""
        if log.folder is None:
            return
        earlier: list[list[Validation]] = [[]]
        if torch.distributed.get_rank() == 0:
            earlier = [logged_validations(log.read("val"), log.folder)]
        torch.distributed.broadcast_object_list(earlier, src=0)
        self.replay(earlier[0])

    def replay(self, validations: list[Validation]) -> None:
        """Replace the recorded validations with `validations`, without logging warnings."""
        self.validations = []
        for validation in validations:
            self._add(validation)

    def look(self, validation: Validation, num_passes: float, lr: float, loses_truncated: bool = False) -> str | None:
        """Record a validation, and return a warning if it is significantly worse than the best one so far.

        The warning is not repeated until there is a new best validation.

        Args:
            num_passes: the number of passes over the training prompts so far.
            lr: the learning rate.
            loses_truncated: many training responses were discarded because they were truncated.
        """
        best = self._add(validation)
        if best is not None:
            cause = _likely_cause(best, validation, num_passes, lr)
            if loses_truncated and best.finished < 0.75:
                cause = (
                    f"the length limit, as {1 - best.finished:.0%} of the responses were truncated and not trained on"
                )
            return (
                f"the model has become worse since {step_name(best.step, self._num_sft_steps)}: "
                f"{validation.change_in_words(best)} for the same validation prompts; likely cause: {cause}"
            )
        return None

    def reason_to_stop(self) -> str | None:
        """Return a message that says why training should stop early, or None if it should continue.

        Training stops if the last validation reward has reached `stop_at_reward`, or if the last `patience` validations
        brought no new best.
        """
        if not self.validations:
            return None
        best, last = best_of(self.validations), self.validations[-1]
        if self._stop_at_reward is not None and last.reward >= self._stop_at_reward:
            return f"the validation reward has reached trainer.rs.stop_at_reward={self._stop_at_reward:g}"
        num_since = len(self.validations) - 1 - self.validations.index(best)
        if self._patience is not None and num_since >= self._patience:
            since = step_name(best.step, self._num_sft_steps)
            return f"no validation since {since} was better (trainer.rs.patience={self._patience})"
        return None

    def _add(self, validation: Validation) -> Validation | None:
        """Record a validation, and return the best earlier one if the new one is measurably worse than that.

        The result is None if there is no such drop, or if a drop was already returned since the best validation.
        """
        self.validations.append(validation)
        best = best_of(self.validations)
        self._has_fallen &= best is not validation
        if self._has_fallen or not has_fallen(self.validations, best):
            return None
        self._has_fallen = True
        return best


def _likely_cause(best: Validation, now: Validation, num_passes: float, lr: float) -> str:
    if now.finished < best.finished - 0.1:
        change = f"{1 - best.finished:.0%} of the responses were truncated then, {1 - now.finished:.0%} are now"
        return f"a learning rate that is too high ({assigned('model.optim.lr', format(lr, 'g'))}), as {change}"
    if now.entropy < best.entropy / 2:
        change = f"its entropy has fallen from {best.entropy:.2f} to {now.entropy:.2f}"
        return (
            f"it repeats itself, as {change}; lower {assigned('model.optim.lr', format(lr, 'g'))}, or take fewer steps"
        )
    if num_passes >= 2:
        return f"too few prompts, as it has been trained {num_passes:.0f} times on each; add some, or take fewer steps"
    return f"a learning rate that is too high ({assigned('model.optim.lr', format(lr, 'g'))})"
