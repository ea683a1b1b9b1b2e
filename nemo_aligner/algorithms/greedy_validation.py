"""Logs the greedy responses of the first and the last model to the validation prompts, with their rewards.

The first model's score is left blank if the run was resumed with another seed, validation set, number of replicas or
sampling setting, or in a moved folder. Its episodes get a score only if their environments can be pickled. If the
reward fails on greedy responses, the run warns, leaves out the scores that it lacks, and still writes its model. The
last checkpoint is written after these scores.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch

from nemo_aligner.algorithms.position import Position
from nemo_aligner.algorithms.step_store import StepStore, UnscoredRollouts
from nemo_aligner.common.log import log
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.errors import RewardError
from nemo_aligner.monitoring.monitor import Monitor
from nemo_aligner.monitoring.report.run_files import GREEDY
from nemo_aligner.rewards.trl import Step
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.phase import RolloutPhase


@dataclass(frozen=True)
class GreedyValidation:
    """Implements `trainer.rs.val_greedy`. Neither the metrics nor early stopping depend on its results.

    The first model's responses wait in a journal until the last update is done, because a reward function may have
    state, such as a random generator, and further calls would then change the trained weights.

    Attributes:
        phase: the trainer's, which scores.
        inference: context manager in which the model can sample.
    """

    position: Position
    model: Any
    phase: RolloutPhase
    unscored: UnscoredRollouts
    monitor: Monitor
    inference: Callable[[], AbstractContextManager[None]]

    @property
    def is_due(self) -> bool:
        """Whether the current step's validation has a greedy counterpart."""
        step = self.position.step
        return self.position.loop_settings.val_greedy and (step == 0 or step >= self.position.max_steps)

    def run(self, batches: list[list[Prompt]] | None) -> None:
        """Do what is due after a validation. Collective over the job.

        Args:
            batches: this replica's validation prompts; None if the validation needs no greedy counterpart.
        """
        step, is_over = self.position.step, self.position.step >= self.position.max_steps
        if batches is not None and self.is_due:
            self.monitor.progress.begin("greedy validation")
            params = {**self.model.val_sampling_params, "use_greedy": True}
            with torch.no_grad(), self.inference(), self.model.sampling_by(params):
                (self._score if is_over else self._save_first_responses)(batches)
        if step > 0:  # the journal of an interrupted pass marks this step's validation as unfinished
            self.unscored.remove(GREEDY, step)
        if is_over:
            self.unscored.remove(GREEDY, 0)

    def _save_first_responses(self, batches: list[list[Prompt]]) -> None:
        without_reward = RolloutPhase(self.model, None, self.phase.sync, self.phase.say, self.phase.timer)
        self.unscored.save(GREEDY, 0, self._roll_out(without_reward, batches, self.position.step_for_rewards))

    def _score(self, batches: list[list[Prompt]]) -> None:
        """Log both models' responses with their rewards. A failing reward must not hold up the trained model."""
        position = self.position
        self.unscored.save(GREEDY, position.step, [])  # tells a resumed run that this validation is unfinished
        try:
            first = [Step(0, position.max_steps, 0)] if position.step and self._has_first_responses(batches) else []
            for step in (*first, position.step_for_rewards):
                self.monitor.rollout_log.write(GREEDY, int(step), self._roll_out(self.phase, batches, step))
        except RewardError as error:  # its cause lacks the advice on resuming
            log.warning(f"greedy scores are missing, because the reward failed on them: {error.__cause__ or error}")

    def _has_first_responses(self, batches: list[list[Prompt]]) -> bool:
        """Return whether the journal has all of them; the last model must not answer in the first one's place."""
        prompts = [prompt for batch in batches for prompt in batch]
        return bool(over_ranks("MIN", int(len(self.unscored.load(GREEDY, 0, prompts, 1)) >= len(prompts))))

    def _roll_out(self, phase: RolloutPhase, batches: list[list[Prompt]], step: Step) -> list[Rollout]:
        """Return a response to each prompt, from the step's journal if there is one."""
        store = StepStore(self.monitor.rollout_log, self.unscored, GREEDY, int(step))
        return phase.run(batches, Budget(1), store, step)
