"""Decides which model a run hands over, and whether it is worse than the start.

The summary, the report and the exit code of `train` all take this verdict.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pandas as pd

from nemo_aligner.common.words import step_name
from nemo_aligner.monitoring.report.best_step import best_step_in_archive, sft_steps_of
from nemo_aligner.monitoring.report.earlier_scores import earlier_folders
from nemo_aligner.monitoring.report.run_files import read_log
from nemo_aligner.monitoring.report.validations import Validation, best_of, has_fallen, logged_validations


def prefers_best(validations: Sequence[Validation]) -> bool:
    """Return whether a run should hand over its best trained model, and not its last one.

    It should if the last model is measurably worse than that one, or than a first validation that the best one reaches.
    """
    trained = [validation for validation in validations if validation.step > 0]
    if not trained or (best := best_of(trained)) is trained[-1]:
        return False
    first = validations[0]
    return has_fallen(validations, best) or (best.reward >= first.reward and trained[-1].is_worse_than(first))


@dataclass(frozen=True)
class Verdict:
    """How the model that a run hands over compares with its first validation.

    Attributes:
        baseline: of the untrained model, or of the step at which the reward or the validation set changed.
        num_candidates: the trained models among which `model` was selected as the best; 1 if it was not selected.
        earlier_harm: a verdict from before that change, which found a loss that the model has not made up for.
    """

    baseline: Validation
    model: Validation
    num_candidates: int = 1
    earlier_harm: "Verdict | None" = None

    @classmethod
    def of(cls, validations: Sequence[Validation], best_step: int | None = None) -> "Verdict":
        """Judge the model of `best_step` if a run hands that over as its best, and otherwise its last model."""
        selected = [validation for validation in validations if validation.step == best_step]
        if not selected:
            return cls(validations[0], validations[-1])
        return cls(validations[0], selected[0], sum(validation.step > 0 for validation in validations))

    @property
    def is_worse(self) -> bool:
        return self.earlier_harm is not None or self.model.is_worse_than(self.baseline)

    @property
    def is_better(self) -> bool:
        return self.baseline.is_worse_than(self.model, self.num_candidates)

    def in_words(self, num_sft_steps: int = 0) -> str:
        """Return the comparison as a sentence, such as "the trained model is worse than the start: reward -0.300"."""
        baseline = step_name(self.baseline.step, num_sft_steps) if self.baseline.step else "the start"
        if self.earlier_harm is not None:
            return (
                f"{self.earlier_harm.in_words(num_sft_steps)} by the scores up to {baseline}, and has not measurably "
                "improved since the reward or the validation set changed"
            )
        finding = "better" if self.is_better else "worse" if self.is_worse else "not measurably better"
        return f"the trained model is {finding} than {baseline}: {self.model.change_in_words(self.baseline)}"

    def lines(self, num_sft_steps: int = 0) -> Iterator[str]:
        """Yield the summary's lines: the comparison unless the model is better, and a caution if it was selected."""
        if self.is_worse or not (self.is_better or self.model is self.baseline):
            yield f"result     {self.in_words(num_sft_steps)}"
        elif self.model is self.baseline and self.model.step > 0:
            yield "result     no validation compares the trained model with the start; `megatron-rs evaluate` does"
        if self.num_candidates > 1 and self.model.reward > self.baseline.reward:
            yield (
                f"selected   {step_name(self.model.step, num_sft_steps)} is the best of {self.num_candidates} steps, "
                "so its gain was selected on these prompts; measure it on others with `megatron-rs evaluate`"
            )


def verdict_of(run: Path, validations: Sequence[Validation] | None = None) -> Verdict | None:
    """Return the verdict on the model in a run's archive, or on its latest one; None if it has logged no validation.

    Args:
        validations: from `logged_validations`, if the caller has read them already.
    """
    if validations is None:
        validations = _validations_in(run / "rollouts")
    if not validations:
        return None
    verdict = Verdict.of(validations, best_step_in_archive(run, last_step=validations[-1].step))
    if verdict.is_better or verdict.is_worse:
        return verdict
    for folder in earlier_folders(run):
        if not (earlier := _validations_in(folder)):
            continue
        period = Verdict.of(earlier)
        if period.is_worse:
            return replace(verdict, earlier_harm=period)
        if period.is_better:
            break
    return verdict


def verdict_in_words(run: Path, heldout: pd.DataFrame) -> list[str]:
    """Return the lines of a run's verdict for its summary and its report. `heldout` is from `read_rollouts`."""
    verdict = verdict_of(run, logged_validations(heldout, run / "rollouts"))
    return [] if verdict is None else list(verdict.lines(sft_steps_of(run)))


def _validations_in(folder: Path) -> list[Validation]:
    return logged_validations(read_log(folder, "val"), folder)
