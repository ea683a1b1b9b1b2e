"""How held-out prompts fare over a run: whether its model gets worse, and whether the run may end."""

import math
from dataclasses import dataclass
from pathlib import Path

import pandas as pd
import torch
from typing_extensions import Self

from nemo_aligner.flag_names import assigned
from nemo_aligner.log import log
from nemo_aligner.monitoring.rollout_log import RolloutLog
from nemo_aligner.report.best_step import difference
from nemo_aligner.report.scores import SURE
from nemo_aligner.report.validation_loss import read_losses
from nemo_aligner.words import step_name

_COLUMNS = ["prompt", "problem", "reward"]


@dataclass(frozen=True)
class Validation:
    """Rollouts of the model after `step` steps.

    Attributes:
        rollouts: with the columns `prompt`, `problem` and `reward`.
        finished: the share that was not cut off.
        entropy: of the policy, in nats per token; NaN if it is not known.
        is_loss: it is from `of_loss`.
    """

    step: int
    rollouts: pd.DataFrame
    finished: float
    entropy: float = math.nan
    is_loss: bool = False

    @classmethod
    def of(cls, step: int, table: pd.DataFrame) -> Self:
        """`table`: from `rollout_table`."""
        entropy = -table.logprob.sum(min_count=1) / table.response_length.sum()
        return cls(step, table.filter(_COLUMNS), table.finished.mean(), entropy)

    @classmethod
    def of_loss(cls, step: int, loss: float) -> Self:
        """Of SFT without a reward: the negated loss ranks the steps."""
        return cls(step, pd.DataFrame({"prompt": [0], "problem": [0], "reward": [-loss]}), finished=1.0, is_loss=True)

    @property
    def reward(self) -> float:
        return self.rollouts.reward.mean()


def logged_validations(rollouts: pd.DataFrame, folder: Path) -> list[Validation]:
    """From a run's validation log, as `read_rollouts` has it; or else from the losses in its folder of logs."""
    if rollouts.empty:
        return [Validation.of_loss(step, loss) for step, loss in read_losses(folder).items()]
    return [Validation(step, of.filter(_COLUMNS), of.finished.mean()) for step, of in rollouts.groupby("step")]


class HeldOutWatch:
    """Follows the validations of a run over all of its starts."""

    def __init__(self, stop_at_reward: float | None = None, patience: int | None = None, num_sft_steps: int = 0):
        """The first two arguments are settings of `LoopSettings`."""
        self._stop_at_reward, self._patience, self._num_sft_steps = stop_at_reward, patience, num_sft_steps
        self.validations: list[Validation] = []
        self._has_fallen = False

    def restore(self, log: RolloutLog) -> None:
        """Take up the validations of earlier starts, if they are logged. Collective over all ranks."""
        if log.folder is None:
            return
        earlier: list[list[Validation]] = [[]]
        if torch.distributed.get_rank() == 0:
            earlier = [logged_validations(log.read("val"), log.folder)]
        torch.distributed.broadcast_object_list(earlier, src=0)
        self.replay(earlier[0])

    def replay(self, validations: list[Validation]) -> None:
        """Follow these validations in place of any others, without warnings."""
        self.validations = []
        for validation in validations:
            self._add(validation)

    def look(self, validation: Validation, num_passes: float, lr: float, loses_truncated: bool = False) -> None:
        """Warn if the model is worse than it was, once until there is a new best one.

        Args:
            num_passes: over the training prompts, so far.
            lr: the learning rate.
            loses_truncated: many training responses were discarded because they were truncated.
        """
        fall = self._add(validation)
        if fall is not None:
            best, change, error = fall
            cause = _likely_cause(best, validation, num_passes, lr)
            if loses_truncated and best.finished < 0.75:
                cause = (
                    f"the length limit, as {1 - best.finished:.0%} of the responses were truncated and not trained on"
                )
            log.warning(
                f"the model has become worse since {step_name(best.step, self._num_sft_steps)}: reward {change:+.3f} "
                f"± {error:.3f} for the same validation prompts; likely cause: {cause}"
            )

    def reason_to_stop(self) -> str | None:
        """Why the run may end by its settings, in words."""
        if not self.validations:
            return None
        best, last = self._best(), self.validations[-1]
        if self._stop_at_reward is not None and last.reward >= self._stop_at_reward:
            return f"the validation reward has reached trainer.rs.stop_at_reward={self._stop_at_reward:g}"
        num_since = len(self.validations) - 1 - self.validations.index(best)
        if self._patience is not None and num_since >= self._patience:
            since = step_name(best.step, self._num_sft_steps)
            return f"no validation since {since} was better (trainer.rs.patience={self._patience})"
        return None

    def _best(self) -> Validation:
        """The first of those with the highest reward."""
        return max(self.validations, key=lambda each: -math.inf if math.isnan(each.reward) else each.reward)

    def _add(self, validation: Validation) -> tuple[Validation, float, float] | None:
        """The best one before, and the change since with its error, if it is surely worse for the first time."""
        best = self._best() if self.validations else validation
        self.validations.append(validation)
        change, error = difference(best.rollouts, validation.rollouts)
        self._has_fallen &= validation.reward <= best.reward
        if self._has_fallen or not change < -SURE * error:
            return None
        self._has_fallen = True
        return best, change, error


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
