"""Where a rollout phase keeps its work, so that an interrupted phase can continue."""

import contextlib
from collections.abc import Callable, Collection, Sequence
from typing import Protocol

from nemo_aligner.rollout import Prompt, Rollout


class RolloutStore(Protocol):
    """Decides when a phase writes to its `Journal`. All ranks make the same calls."""

    def load(self, prompts: Sequence[Prompt], max_rollouts: int) -> list[Rollout]:
        """The rollouts that an earlier start saved, scored or not, with numbers below `max_rollouts`."""

    def add_responses(self, rollouts: Collection[Rollout]) -> None:
        """Called with rollouts that have just ended."""

    def add_rewards(self, rollouts: Collection[Rollout]) -> None:
        """Called with rollouts that have just been scored."""

    def guarding(self, needed: Callable[[], list[Rollout]]) -> contextlib.AbstractContextManager:
        """Context manager around the phase; `needed` returns the rollouts that are worth saving after an error."""
