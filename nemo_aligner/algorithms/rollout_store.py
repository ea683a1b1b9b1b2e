"""Where a rollout phase keeps its work, so that an interrupted phase can continue."""

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from nemo_aligner.algorithms.rollout_log import RolloutLog
from nemo_aligner.algorithms.unscored_rollouts import UnscoredRollouts
from nemo_aligner.distributed.termination import StopRequested
from nemo_aligner.errors import PromptError, RewardError
from nemo_aligner.rollout import Prompt, Rollout

# What ends a run, on all ranks at the same point.
ENDS_OF_A_RUN = (RewardError, PromptError, StopRequested)


class RolloutStore(Protocol):
    """The saved state of one phase. All ranks make the same calls."""

    def load(self, prompts: Sequence[Prompt], max_rollouts: int) -> list[Rollout]:
        """The rollouts that an earlier start saved, scored or not, with numbers below `max_rollouts`."""

    def add_responses(self, rollouts: Collection[Rollout]) -> None:
        """Called with rollouts that have just ended."""

    def add_rewards(self, rollouts: Collection[Rollout]) -> None:
        """Called with rollouts that have just been scored."""

    def guarding(self, needed: Callable[[], list[Rollout]]) -> contextlib.AbstractContextManager:
        """Context manager around the phase; `needed` returns the rollouts that are worth saving after an error."""


@dataclass(frozen=True)
class StepStore:
    """The store of a training or validation step.

    It saves only when the phase is interrupted: after a kill, the weights that sampled the rollouts are lost anyway.
    """

    log: RolloutLog
    unscored: UnscoredRollouts
    split: str
    step: int

    def load(self, prompts: Sequence[Prompt], max_rollouts: int) -> list[Rollout]:
        return self.unscored.load(self.split, self.step, prompts, max_rollouts)

    def add_responses(self, rollouts: Collection[Rollout]) -> None:
        pass

    def add_rewards(self, rollouts: Collection[Rollout]) -> None:
        pass

    @contextlib.contextmanager
    def guarding(self, needed: Callable[[], list[Rollout]]) -> Iterator[None]:
        try:
            yield
        except ENDS_OF_A_RUN as error:
            where = self.unscored.save(self.split, self.step, needed())
            raise type(error)(f"{error}{where}") from error
        except BaseException as error:
            self.log.write(self.split, self.step, needed())
            if isinstance(error, FloatingPointError):
                raise FloatingPointError(f"RS step {self.step}: {error}") from error
            raise
        self.unscored.remove(self.split, self.step)
