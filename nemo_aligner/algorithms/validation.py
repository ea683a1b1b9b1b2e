"""Validation: sampling or measuring the validation set, logging the result, and early stopping."""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Any

import torch
from megatron.core.parallel_state import get_data_parallel_group

from nemo_aligner.algorithms.greedy_validation import GreedyValidation
from nemo_aligner.algorithms.position import Position
from nemo_aligner.algorithms.prompt_batches import read_prompts
from nemo_aligner.algorithms.step_store import StepStore, UnscoredRollouts
from nemo_aligner.common.coverage import are_too_many
from nemo_aligner.common.flag_names import named
from nemo_aligner.common.log import note
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.collectives import of_all_replicas, over_ranks
from nemo_aligner.errors import PromptError, RewardError
from nemo_aligner.generation.kept_prefills import keeping_prefills
from nemo_aligner.generation.settings import SamplingParams
from nemo_aligner.monitoring.measurement import Measurement, measure_validation
from nemo_aligner.monitoring.monitor import Monitor
from nemo_aligner.monitoring.step_clock import StepClock, timed
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.phase import RolloutPhase
from nemo_aligner.sampling.selection import Acceptance


@dataclass
class Validator:
    """The parts of a validation that surround the trainer's `run_validation`, which a subclass may override.

    Its methods are collective over the job.
    """

    position: Position
    model: Any
    optimizer: torch.optim.Optimizer
    phase: RolloutPhase
    unscored: UnscoredRollouts
    monitor: Monitor
    timer: StepClock
    greedy: GreedyValidation
    _logs_later: bool = False
    _sampled: list[list[Prompt]] | None = None  # the prompts of the latest validation, unless it was greedy itself

    @timed("validation_time")
    @timed("validation")
    def run(self, run_validation: Callable[[], dict | None]) -> None:
        """Call `run_validation`, log the metrics that it returns, and check for early stopping. Used by `fit`.

        The metrics are logged only after the call, so that a subclass's `run_validation` can change them. The first
        and the last validation of a run are followed by a greedy one, if that is configured.
        """
        self._logs_later = True
        with keeping_prefills() if self.greedy.is_due else contextlib.nullcontext():
            try:
                self._log(run_validation())
            finally:
                self._logs_later = False
            self.greedy.run(self._sampled)

    def begin(self) -> None:
        """Show in the progress display that a validation has begun.

        Within the trainer's `fit`, first log an earlier validation that is still unlogged.
        Called at the start of `run_validation`.
        """
        if self.monitor.has_unlogged_validation and self._logs_later:  # an override validates again
            self._log(None)
        self.monitor.progress.begin("validation")

    def read(self, dataloader_iter: Iterator, num_microbatches: int, dataset: Any) -> list[list[Prompt]]:
        """Read and return this replica's validation prompts, one list per micro-batch.

        If a prompt cannot be read, or too many are too long, record that this step's validation is still due, and raise
        PromptError.
        """
        try:
            batches = read_prompts(dataloader_iter, num_microbatches, dataset)
            if not self.position.may_skip_long_prompts:
                _check_lengths(list(chain(*batches)))
        except PromptError:  # the step counts as done: a resumed run has to know that its validation is missing
            self.unscored.save("val", self.position.step, [])
            raise
        for prompt in (prompt for prompts in batches for prompt in prompts):
            prompt.is_padding |= prompt.is_stand_in  # the prompt that it repeats has a row of its own
        return batches

    def sample(self, batches: list[list[Prompt]], num_rollouts: int, acceptance: Acceptance | None) -> Measurement:
        """Sample and score `num_rollouts` responses per validation prompt, and return the statistics of the responses.

        The statistics are also recorded in the monitor. The sampling parameters of validation are used.

        Raises:
            RewardError: if too many prompts lack a reward. The next start scores only those again.
        """
        step, model = self.position.step, self.model
        store = StepStore(self.monitor.rollout_log, self.unscored, "val", step)
        with model.sampling_by(model.val_sampling_params):
            rollouts = self.phase.run(batches, Budget(num_rollouts), store, self.position.step_for_rewards)
            params = SamplingParams.of(model.sampling_params)
        self._check_coverage(rollouts)
        self._sampled = None if params.use_greedy else batches
        measurement = measure_validation(rollouts, num_rollouts, acceptance, model.tokenizer)
        self.monitor.add_validation(step, measurement, params.is_plain)
        return measurement

    def _check_coverage(self, rollouts: list[Rollout]) -> None:
        unscored = [rollout for rollout in rollouts if not (rollout.is_judged or rollout.prompt.is_padding)]
        total = _count(rollout.prompt for rollout in rollouts)
        num_missing = _count(rollout.prompt for rollout in unscored)
        if not are_too_many(num_missing, total):
            return
        reasons = [str(rollout.details.get("unjudged", "returned None")) for rollout in unscored[:1]]
        reason = next(chain(*of_all_replicas(reasons)))
        for rollout in unscored:
            rollout.reward = None
        where = self.unscored.save("val", self.position.step, rollouts)
        raise RewardError(
            f"{num_missing:,} of {total:,} validation prompts lack a reward, so the score would cover only the "
            f"others: the reward function {reason}; correct the reward, or remove those rows{where}"
        )

    def finish(self, metrics: dict) -> dict:
        """Return the validation `metrics`, with metrics added for the drift from the starting model.

        Outside the trainer's `fit`, also log the metrics and check for early stopping. Called at the end of
        `run_validation`.
        """
        metrics = self.monitor.complete_validation(metrics)
        if not self._logs_later:
            self._log(metrics)
        return metrics

    def stop_if_good(self) -> bool:
        """End the run at this step if an early stopping criterion is met, and return whether it ends.

        A run never stops before its first step of rejection sampling.
        """
        position = self.position
        may_stop = position.num_sft_steps < position.step < position.max_steps
        reason = self.monitor.held_out.reason_to_stop() if may_stop else None
        if reason is not None:
            note(f"{position.step_in_words()} early stopping: {reason}")
            position.max_steps = position.step
        return reason is not None

    def _log(self, metrics: dict | None) -> None:
        position = self.position
        num_passes = position.consumed_samples / position.train_dataloader.batch_sampler.total_samples
        self.monitor.log_validation(position.step, metrics, num_passes, self.optimizer.param_groups[0]["lr"])
        self.stop_if_good()
        if position.step < position.max_steps:  # otherwise the run ends, with a report of all steps
            self.monitor.page.refresh()


def _count(prompts: Iterable[Prompt]) -> int:
    """Return the number of different prompts on all replicas, without those that only fill a batch."""
    counted = {prompt for prompt in prompts if not prompt.is_padding}
    return int(over_ranks("SUM", len(counted), get_data_parallel_group()))


def _check_lengths(prompts: list[Prompt]) -> None:
    total = _count(prompts)
    num_long = _count(prompt for prompt in prompts if prompt.is_stand_in)
    if are_too_many(num_long, total):
        raise PromptError(
            f"{num_long:,} of {total:,} validation prompts are empty or too long, so the score would cover only the "
            f"others; remove those rows and give another --run, or lower {named('model.rs.length_params.max_length')} "
            "if they would fit then"
        )
