"""How each prompt's rewards compare with those of the whole step, for runs without a threshold."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from nemo_aligner.distributed.collectives import of_all_replicas
from nemo_aligner.rollout import Rollout


@dataclass(frozen=True)
class StepRewards:
    """
    Attributes:
        ranges: by a prompt's index, the lowest reward of its responses and the highest of its trainable ones. They are
            inf and -inf where there is none.
    """

    ranges: Mapping[int, tuple[float, float]]

    @classmethod
    def of(cls, groups: Iterable[Sequence[Rollout]]) -> "StepRewards":
        """From this replica's rollouts, by prompt. Collective over the data-parallel group."""
        own = {group[0].prompt.index: _range(group) for group in groups if not group[0].prompt.is_stand_in}
        return cls({index: each for of_replica in of_all_replicas(own) for index, each in of_replica.items()})

    def unsolved(self) -> set[int]:
        """The prompts for which further samples may find a better response. A continuous reward has none."""
        has_maximum = self._num_with_best[self._top] > 1
        below = {index for index, (_, best) in self.ranges.items() if best < self._top}
        return below if has_maximum else self._tied | self._partial

    def skipped(self) -> set[int]:
        """The prompts that tie below the top, and those with partial credit as far as they outnumber better ones.

        Many responses with partial credit would crowd out a rare way to full credit. Some stay, since a low reward may
        also be the highest that their prompts allow.
        """
        partial = sorted(self._partial - self._tied, key=lambda index: (-self.ranges[index][1], index))
        num_better = sum(best > self._middle for _, best in self.ranges.values())
        return self._tied | set(partial[num_better:])

    @cached_property
    def _num_with_best(self) -> Counter[float]:
        return Counter(best for _, best in self.ranges.values())

    @cached_property
    def _top(self) -> float:
        return max(self._num_with_best, default=-math.inf)

    @cached_property
    def _middle(self) -> float:
        return (self._top + min((lowest for lowest, _ in self.ranges.values()), default=math.inf)) / 2

    @property
    def _tied(self) -> set[int]:
        """Below the top, and the reward prefers no trainable response."""
        return {index for index, (lowest, best) in self.ranges.items() if best < self._top and best <= lowest}

    @property
    def _partial(self) -> set[int]:
        """At a level of reward that several prompts share, in the lower half of the step's range."""
        low = {best for best, count in self._num_with_best.items() if count > 1 and self._middle >= best < self._top}
        return {index for index, (_, best) in self.ranges.items() if best in low}


def _range(group: Sequence[Rollout]) -> tuple[float, float]:
    scored = [(each.reward, each.is_fit) for each in group if each.reward is not None and each.is_judged]
    lowest = min((reward for reward, _ in scored), default=math.inf)
    return lowest, max((reward for reward, is_fit in scored if is_fit), default=-math.inf)
