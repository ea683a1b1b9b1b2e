"""Logs the greedy responses of the first and the last model to the validation prompts, with their rewards."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch

from nemo_aligner.algorithms.position import Position
from nemo_aligner.algorithms.step_store import StepStore, UnscoredRollouts
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.monitoring.monitor import Monitor
from nemo_aligner.report.run_files import GREEDY
from nemo_aligner.rewards.trl import Step
from nemo_aligner.rollout import Prompt, Rollout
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

    def run(self, batches: list[list[Prompt]]) -> None:
        """Do what is due after a validation of this replica's prompts `batches`. Collective over the job."""
        position = self.position
        if not position.loop_settings.val_greedy or 0 < position.step < position.max_steps:
            return
        self.monitor.progress.begin("greedy validation")
        params = {**self.model.val_sampling_params, "use_greedy": True}
        with torch.no_grad(), self.inference(), self.model.sampling_by(params):
            if position.step < position.max_steps:
                without_reward = RolloutPhase(self.model, None, self.phase.sync, self.phase.say, self.phase.timer)
                self.unscored.save(GREEDY, 0, self._roll_out(without_reward, batches, position.step_for_rewards))
                return
            first = [Step(0, position.max_steps, 0)] if position.step and self._has_first_responses(batches) else []
            for step in (*first, position.step_for_rewards):
                self.monitor.rollout_log.write(GREEDY, int(step), self._roll_out(self.phase, batches, step))
        self.unscored.remove(GREEDY, 0)  # if it did not fit this run's settings

    def _has_first_responses(self, batches: list[list[Prompt]]) -> bool:
        """Return whether the journal has all of them; the last model must not answer in the first one's place."""
        prompts = [prompt for batch in batches for prompt in batch]
        return bool(over_ranks("MIN", int(len(self.unscored.load(GREEDY, 0, prompts, 1)) >= len(prompts))))

    def _roll_out(self, phase: RolloutPhase, batches: list[list[Prompt]], step: Step) -> list[Rollout]:
        """Return a response to each prompt, from the step's journal if there is one."""
        store = StepStore(self.monitor.rollout_log, self.unscored, GREEDY, int(step))
        return phase.run(batches, Budget(1), store, step)
