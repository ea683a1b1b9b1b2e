"""Turns a training step's rollouts into its log lines, metrics and warnings. It never changes what is trained on."""

import contextlib
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from nemo_aligner.monitoring.health import HealthWatch, health_metrics
from nemo_aligner.monitoring.rollout_log import RolloutLog
from nemo_aligner.monitoring.rollout_metrics import (
    acceptance_metrics,
    pass_metrics,
    rollout_metrics,
    rollout_table,
    selection_metrics,
)
from nemo_aligner.monitoring.selection_watch import TRUNCATED, SelectionWatch
from nemo_aligner.monitoring.step_report import StepReport
from nemo_aligner.monitoring.text_watch import TextWatch, repetition
from nemo_aligner.rollout import Rollout
from nemo_aligner.sampling.selection import Acceptance


@dataclass(frozen=True)
class StepFacts:
    """
    Attributes:
        split: "train" or "sft".
        num_comparable: the samples that every prompt has. A hard prompt may get more, but weighs no more in metrics.
        max_samples: the k of pass@k.
        is_supervised: the responses are the data's, not the model's.
    """

    split: str
    step: int
    num_prompts: int
    num_comparable: int
    max_samples: int
    consumed_samples: int
    is_supervised: bool


@dataclass(frozen=True)
class StepObserver:
    log: RolloutLog
    report: StepReport
    health: HealthWatch
    text: TextWatch
    selection: SelectionWatch
    acceptance: Acceptance | None

    def observe(self, facts: StepFacts, rollouts: Sequence[Rollout], chosen: Sequence[Rollout]) -> None:
        """Collective over all ranks. `chosen`: those of this replica's `rollouts` that are in the loss."""
        scored = [rollout for rollout in rollouts if rollout.reward is not None or "unjudged" in rollout.details]
        kept = [rollout for rollout in chosen if rollout.weight > 0]  # logs offer these as examples to imitate
        self.log.write(facts.split, facts.step, scored, kept)
        table = rollout_table(rollouts, kept, self.acceptance)
        comparable = table[table.number < facts.num_comparable]
        metrics = {
            **rollout_metrics(comparable), **selection_metrics(table[table.kept == 1]),
            **health_metrics(table, comparable), "tokens": table.response_length.sum(),
        }  # fmt: skip
        if self.acceptance is not None:
            metrics.update(pass_metrics(table, facts.max_samples, facts.num_comparable))
            metrics.update(acceptance_metrics(table, facts.num_prompts))
        source = "model" if not facts.is_supervised else "answers" if facts.split == "sft" else "file"
        self.selection.look(facts.step, table, rollouts, source)
        if not facts.is_supervised:
            self.health.has_lost_to_truncation |= self.selection.kind == TRUNCATED  # which is said already
            share = repetition([rollout for rollout in scored if rollout.number < facts.num_comparable])
            metrics.update({} if math.isnan(share) else {"repetition": share})
            self.health.look_at_truncation(comparable)
            self.health.look(facts.step, metrics, table.reward)
            self.text.look(facts.step, metrics)
        metrics["consumed_samples"] = facts.consumed_samples
        self.report.log_rollouts(facts.split, facts.step, metrics, (kept or rollouts)[0])

    @contextlib.contextmanager
    def logging_on_error(self, split: str, step: int, rollouts: Sequence[Rollout]) -> Iterator[None]:
        """Context manager that logs the rollouts if an error prevents `observe`."""
        try:
            yield
        except BaseException:
            self.log.write(split, step, rollouts)
            raise
