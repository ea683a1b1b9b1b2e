"""`LoadedReward`, which scores a script's rollouts with the processes and rules of `megatron-rs score`."""

import contextlib
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from nemo_aligner.data.labels import only_item
from nemo_aligner.data.reference_column import reference_text
from nemo_aligner.data.rollout import Rollout
from nemo_aligner.data.rollout_groups import Rollouts, as_lists, flattened
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.offline.rescoring import scored
from nemo_aligner.offline.scorer import RunningRewards
from nemo_aligner.rewards.functions.parameters import OF_A_RUN
from nemo_aligner.rewards.functions.signature import check_records


@dataclass(frozen=True)
class _Origin:
    number: int
    fields: Mapping[str, Any]
    conversation: str


class LoadedReward:
    """A reward whose processes stay alive until `close`, the end of a `with` block, or the end of the program.

    Args:
        resources: owns the processes.
        unscored: the reward of a response that could not be scored; None raises an error.
        has_environment: the script has named an environment, and so has decided whether its reward counts.
        reworded: turns a command's error message into one for a script.
    """

    def __init__(
        self,
        rewards: RunningRewards,
        resources: contextlib.ExitStack,
        unscored: float | None,
        has_environment: bool,
        reworded: Callable[[str], str],
    ):
        self._rewards = rewards
        self._unscored = unscored
        self._has_environment = has_environment
        self._reworded = reworded
        self._finalizer = weakref.finalize(self, resources.close)

    def __call__(self, rollouts: Rollouts, step: int | None = None) -> list:
        """Set the `reward`, `parts` and `details` of each rollout, and return them in lists, grouped as they came.

        All ranks of a replica call it with the same rollouts, and get the same rewards.

        Args:
            step: for a reward function that takes `step` or `trainer_state`.

        Raises:
            ConfigError: if a dataset row lacks a column that the reward needs.
            RewardError: if the reward fails, or leaves a response unscored.
        """
        if not self._finalizer.alive:
            raise RewardError("this reward has been closed; call load_reward again")
        groups = as_lists(rollouts)
        try:
            self._score(flattened(groups), step)
        except (ConfigError, RewardError) as error:
            error.args = (self._reworded(str(error)),)
            raise
        return groups

    def _score(self, rollouts: Sequence[Rollout], step: int | None) -> None:
        signatures = {name: function.signature for name, function in self._rewards.functions.items()}
        given = [*(OF_A_RUN if step is not None else ())]
        if all(rollout.episode is not None for rollout in rollouts):
            given.append("environments")
        check_records(signatures, ((_place(number), x.row) for number, x in enumerate(rollouts)), given=given)
        self._check_nothing_is_ignored(rollouts)
        # The responses to a prompt are scored together, whatever their order.
        by_prompt: dict[int, list[int]] = {}
        for number, rollout in enumerate(rollouts):
            by_prompt.setdefault(id(rollout.prompt), []).append(number)
        rows = [
            (_Origin(number, {"step": step}, str(numbers[0])), replace(rollouts[number]))
            for numbers in by_prompt.values()
            for number in numbers
        ]
        for _ in scored(rows, self._rewards, _place, keeps_groups=True):
            pass
        for origin, copy in rows:
            if not copy.is_judged and self._unscored is None:
                reason = copy.details.get("unjudged", "the reward returned None or NaN")
                raise RewardError(
                    f"{_place(origin.number)} has no reward: {reason}; to go on, give load_reward the reward of such "
                    "responses, as in unscored=0.0"
                )
            rollout = rollouts[origin.number]
            rollout.reward = copy.reward if copy.is_judged else self._unscored
            rollout.parts = copy.parts
            rollout.details = copy.details

    def _check_nothing_is_ignored(self, rollouts: Sequence[Rollout]) -> None:
        """Raise ConfigError for what a command learns from its flags and its whole dataset, and a loop must state."""
        labels = self._rewards.labels
        for number, rollout in enumerate(rollouts):
            state = rollout.episode and rollout.episode.environment
            if getattr(state, "final_reward", None) is not None and not self._has_environment:
                raise ConfigError(
                    "the rollouts' environment has a get_reward; give load_reward that environment to add it, and "
                    "also environment_weight=0 to leave it out"
                )
            reference = reference_text(rollout.row, [])
            if labels and reference and labels.label_for(only_item(reference)) is None:
                raise ConfigError(
                    f"{_place(number)}: the reference {reference!r:.80} is not among the labels; add it, or "
                    "give each value its name, as in labels={0: 'negative', 1: 'positive'}"
                )

    def close(self) -> None:
        """End the reward's processes."""
        self._finalizer()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


def _place(number: int) -> str:
    return f"rollout {number}"
