"""A run's validations, as rewards or as losses, and how two of them compare."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Self

import pandas as pd

from nemo_aligner.monitoring.report.best_step import difference
from nemo_aligner.monitoring.report.paired_test import scores_lower
from nemo_aligner.monitoring.report.scores import with_error
from nemo_aligner.monitoring.report.validation_loss import read_losses

_COLUMNS = ["prompt", "problem", "reward"]
_LOSS_TOLERANCE = 0.02  # relative; a validation loss is logged without a standard error


@dataclass(frozen=True)
class Validation:
    """The result of one validation of the model after `step` steps.

    Attributes:
        rollouts: a table with the columns `prompt`, `problem` and `reward`.
        finished: the share of the responses that were not truncated.
        entropy: the policy's entropy, in nats per token; NaN if it is not known.
        is_loss: whether the reward is a negated validation loss; see `of_loss`.
    """

    step: int
    rollouts: pd.DataFrame
    finished: float
    entropy: float = math.nan
    is_loss: bool = False

    @classmethod
    def of(cls, step: int, table: pd.DataFrame) -> Self:
        """Build a validation from its table of rollouts, which comes from `rollout_table`."""
        entropy = -table.logprob.sum(min_count=1) / table.response_length.sum()
        return cls(step, table.filter(_COLUMNS), table.finished.mean(), entropy)

    @classmethod
    def of_loss(cls, step: int, loss: float) -> Self:
        """Build a validation for SFT without a reward, in which the negated loss is the reward that ranks steps."""
        return cls(step, pd.DataFrame({"prompt": [0], "problem": [0], "reward": [-loss]}), finished=1.0, is_loss=True)

    @cached_property
    def reward(self) -> float:
        return self.rollouts.reward.mean()

    def is_worse_than(self, other: Self, num_comparisons: int = 1) -> bool:
        """Return whether this model is measurably worse than another one; see `scores_lower`."""
        if self.is_loss:
            return bool(self.reward - other.reward < -_LOSS_TOLERANCE * abs(other.reward))
        return scores_lower(self.rollouts, other.rollouts, num_comparisons)

    def change_in_words(self, earlier: Self) -> str:
        """Return how the score has changed since another validation, such as "reward -0.300 ± 0.105"."""
        if self.is_loss:
            return f"validation loss {earlier.reward - self.reward:+.4f}"
        return f"reward {with_error(*difference(earlier.rollouts, self.rollouts), '+')}"


def logged_validations(rollouts: pd.DataFrame, folder: Path) -> list[Validation]:
    """Return a run's logged validations, one for each validated step.

    `rollouts` is the validation log, from `read_rollouts`. If it is empty, the validation losses are read from the log
    folder `folder` instead.
    """
    if rollouts.empty:
        return [Validation.of_loss(step, loss) for step, loss in read_losses(folder).items()]
    return [Validation(step, of.filter(_COLUMNS), of.finished.mean()) for step, of in rollouts.groupby("step")]


def best_of(validations: Sequence[Validation]) -> Validation:
    """Return the validation with the highest reward, or the earliest one in a tie."""
    return max(validations, key=lambda validation: -math.inf if math.isnan(validation.reward) else validation.reward)


def has_fallen(validations: Sequence[Validation], best: Validation) -> bool:
    """Return whether the last validation is measurably worse than `best`, which was chosen among all of them.

    Any two of the validations might have been the highest and the last one, so all pairs share the significance level.
    """
    return validations[-1].is_worse_than(best, num_comparisons=max(1, math.comb(len(validations), 2)))
