"""Which prompts of a step get further samples, because their first ones have no good response to train on.

An answer that is never sampled is never reinforced. Once a model prefers one label, it gives that label in all of a few
samples, and would never recover the others. Long, varied responses are not retried: they are expensive, and further
ones mostly add lucky guesses.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

import torch
from megatron.core import parallel_state

from nemo_aligner.rollout import Rollout
from nemo_aligner.sampling.selection import Acceptance, best_reward, is_tied, without_repetitions
from nemo_aligner.sampling.settings import RetrySettings


@dataclass(frozen=True)
class Top:
    """The highest reward of a trainable response in a step, and the number of prompts that reach it."""

    reward: float
    num_prompts: int

    @classmethod
    def of(cls, groups: Iterable[Sequence[Rollout]]) -> "Top":
        """From this replica's rollouts, by prompt. Collective over the data-parallel group."""
        replicas = parallel_state.get_data_parallel_group()
        everywhere: list[list[float]] = [[] for _ in range(replicas.size())]
        torch.distributed.all_gather_object(everywhere, list(map(best_reward, groups)), replicas)
        rewards = [reward for of_replica in everywhere for reward in of_replica]
        highest = max(rewards, default=-math.inf)
        return cls(highest, rewards.count(highest))


@dataclass(frozen=True)
class Retry:
    """A prompt is retried if it is unsolved, and its responses are short or repeat each other.

    With a threshold, it is unsolved if fewer than `num_wanted` responses are accepted. Without one, its best response
    has to be below the step's `Top`, and either all its responses have the same reward, or several prompts reach the
    top. A continuous reward does neither, so it costs no further samples.
    """

    settings: RetrySettings
    acceptance: Acceptance | None
    num_wanted: int

    def is_cheap(self, group: Sequence[Rollout]) -> bool:
        """Whether these responses to one prompt are short enough for a retry."""
        num_tokens = sum(each.num_sampled for each in without_repetitions(group))
        return not group[0].prompt.is_stand_in and num_tokens <= self.settings.max_tokens * len(group)

    def choose(self, groups: Collection[Sequence[Rollout]]) -> list[Sequence[Rollout]]:
        """Those of this replica's scored groups that are retried. Collective over the data-parallel group."""
        if self.acceptance is not None:
            passes = self.acceptance.passes
            unsolved = [of for of in groups if sum(each.is_fit and passes(each) for each in of) < self.num_wanted]
        else:
            top = Top.of(groups)
            unsolved = [of for of in groups if best_reward(of) < top.reward and (top.num_prompts > 1 or is_tied(of))]
        # A reward of None says that the reward does not apply to the prompt, or has failed on it.
        return [of for of in unsolved if self.is_cheap(of) and not all(map(_has_no_score, of))]


def _has_no_score(rollout: Rollout) -> bool:
    return rollout.reward is not None and not rollout.is_judged
