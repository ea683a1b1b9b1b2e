"""Compares each prompt's rewards with those of the whole step, for runs without a threshold.

A reward is low if it is at most halfway between the step's lowest and highest reward, and otherwise high. In these
examples, the step's lowest reward is 0.

- Of prompts with best rewards of 1, 1, 0.7 and 0, the last two are unsolved.
- With 1, 0.7, 0.5, 0.5 and 0, the last three are unsolved. The second is unsolved only if all its responses score 0.7.
- A prompt whose best response is "ham", with 0.2 for its format, is skipped if "ham" scores 1 for another prompt.
- If one prompt reaches 1, and three have responses with 0 and 0.5, two of the three are skipped.

Skipping ties overlaps with the rule in `failure.py`, but is not implied by it: a wrong answer can tie above the step's
lowest reward. Without the limit on partial credit, a classifier learned to put its label within a sentence, which got
half the reward. Without skipping the answers of other prompts, one lost its rare labels.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain

from nemo_aligner.data.rollout import Rollout
from nemo_aligner.distributed.collectives import of_all_replicas


@dataclass(frozen=True)
class StepRewards:
    """The rewards of all prompts of a step, over all replicas, from which to tell the prompts to retry or to skip.

    Attributes:
        ranges: by a prompt's index, the lowest reward of its responses and the highest of its trainable ones. They are
            inf and -inf where there is none.
        responses: by a prompt's index, the reward of each of its trainable responses, by a digest of the tokens.
    """

    ranges: Mapping[int, tuple[float, float]]
    responses: Mapping[int, Mapping[bytes, float]]

    @classmethod
    def of(cls, groups: Iterable[Sequence[Rollout]]) -> "StepRewards":
        """Gather the rewards of all replicas. `groups` has this replica's rollouts, one group per prompt.

        Stand-in prompts are left out. Collective over the data-parallel group.
        """
        own = [(of[0].prompt.index, _range(of), _responses(of)) for of in groups if not of[0].prompt.is_stand_in]
        found = list(chain(*of_all_replicas(own)))
        return cls({index: each for index, each, _ in found}, {index: each for index, _, each in found})

    def unsolved(self) -> set[int]:
        """Return the indices of the prompts for which further samples may find a better response.

        If several prompts reach the step's highest reward, these are all prompts below that reward. Otherwise they are
        the prompts whose responses all tie below it, and the prompts with partial credit: a best reward in the lower
        half of the step's range that several prompts share. With a continuous reward, nothing ties and the result is
        empty.
        """
        has_maximum = self._num_with_best[self._top] > 1
        below = {index for index, (_, best) in self.ranges.items() if best < self._top}
        return below if has_maximum else self._tied | self._partial

    def skipped(self) -> set[int]:
        """Return the indices of the prompts to leave out of training.

        The prompts whose best response is probably wrong are left out. Of the prompts with partial credit (a low best
        reward that several share), only the best are kept: as many as there are prompts whose best reward is in the
        upper half of the step's range.

        Many responses with partial credit would crowd out a rare way to full credit. Some stay, since a low reward may
        also be the highest that their prompts allow.
        """
        wrong = self._tied | self._with_another_answer
        partial = sorted(self._partial - wrong, key=lambda index: (-self.ranges[index][1], index))
        num_better = sum(best > self._middle for _, best in self.ranges.values())
        return wrong | set(partial[num_better:])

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
        """The prompts below the step's highest reward where no trainable response beats the prompt's lowest reward."""
        return {index for index, (lowest, best) in self.ranges.items() if best < self._top and best <= lowest}

    @property
    def _with_another_answer(self) -> set[int]:
        """The prompts with a best response that scores low for them, but high for another prompt.

        Low and high mean the lower and the upper half of the step's range of rewards.
        """
        good = {key for of in self.responses.values() for key, reward in of.items() if reward > self._middle}
        low = {index: best for index, (_, best) in self.ranges.items() if best <= self._middle}
        return {
            index
            for index, best in low.items()
            if any(reward == best and key in good for key, reward in self.responses[index].items())
        }

    @property
    def _partial(self) -> set[int]:
        """The prompts with partial credit: several share their best reward, in the lower half of the step's range.

        If the best rewards are 1, 0.5, 0.5 and 0, those are the two prompts with 0.5.
        """
        low = {best for best, count in self._num_with_best.items() if count > 1 and self._middle >= best < self._top}
        return {index for index, (_, best) in self.ranges.items() if best in low}


def _range(group: Sequence[Rollout]) -> tuple[float, float]:
    scored = [(each.reward, each.is_fit) for each in group if each.reward is not None and each.is_judged]
    lowest = min((reward for reward, _ in scored), default=math.inf)
    return lowest, max((reward for reward, is_fit in scored if is_fit), default=-math.inf)


def _responses(group: Sequence[Rollout]) -> dict[bytes, float]:
    return {
        hashlib.sha256(each.response.numpy().tobytes()).digest(): each.reward
        for each in group
        if each.reward is not None and each.is_judged and each.is_fit
    }
