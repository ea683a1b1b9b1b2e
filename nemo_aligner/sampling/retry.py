"""Which prompts of a step get further samples, because their first ones have no good response to train on.

An answer that is never sampled is never reinforced. Once a model prefers one label, it gives that label in all of a few
samples, and would never recover the others. Reasoning is not retried, even if it is brief and repeats itself: further
samples cost more, and mostly add lucky guesses.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from itertools import chain

from nemo_aligner.distributed.collectives import of_all_replicas
from nemo_aligner.generation.settings import SamplingParams
from nemo_aligner.rollout import Rollout
from nemo_aligner.sampling.selection import Acceptance, without_repetitions
from nemo_aligner.sampling.settings import RetrySettings
from nemo_aligner.sampling.step_rewards import StepRewards

# A threshold is typical of reasoning tasks, where retries do harm; see benchmarks/experiments.md.
_MAX_TOKENS, MAX_TOKENS_WITH_THRESHOLD = 8, 6
_TOP_K = 16  # at a high temperature, the rest of a large vocabulary would take most of the probability


@dataclass(frozen=True)
class Retry:
    """A prompt is retried if it is unsolved, and its responses are short, or a few that other prompts get too.

    With a threshold, it is unsolved if fewer than `num_wanted` responses are accepted. Without one, see
    `StepRewards.unsolved`.

    Attributes:
        exploring: context manager in which the source samples with `exploring_params`.
    """

    settings: RetrySettings
    acceptance: Acceptance | None
    num_wanted: int
    exploring: Callable[[], AbstractContextManager[object]] = nullcontext

    def is_cheap(self, group: Sequence[Rollout]) -> bool:
        """Whether the distinct ones of these responses to one prompt have few tokens. Every retry requires that."""
        num_tokens = sum(each.num_sampled for each in without_repetitions(group))
        return not group[0].prompt.is_stand_in and num_tokens <= self._max_tokens * len(group)

    def choose(self, groups: Collection[Sequence[Rollout]]) -> list[Sequence[Rollout]]:
        """Those of this replica's scored groups that are retried. Collective over the data-parallel group."""
        if self.acceptance is not None:
            passes = self.acceptance.passes
            unsolved = [of for of in groups if sum(each.is_fit and passes(each) for each in of) < self.num_wanted]
        else:
            indices = StepRewards.of(groups).unsolved()
            unsolved = [of for of in groups if of[0].prompt.index in indices]
        shared = _shared_responses(filter(self.is_cheap, groups))
        # A reward of None says that the reward does not apply to the prompt, or has failed on it.
        cheap = (of for of in unsolved if self.is_cheap(of) and not all(map(_has_no_score, of)))
        return [of for of in cheap if self._is_short(of) or not shared.isdisjoint(_responses(of))]

    def _is_short(self, group: Sequence[Rollout]) -> bool:
        return sum(each.num_sampled for each in group) <= self._max_tokens * len(group)

    @property
    def _max_tokens(self) -> float:
        return self.settings.max_tokens or (_MAX_TOKENS if self.acceptance is None else MAX_TOKENS_WITH_THRESHOLD)


def is_stuck(group: Sequence[Rollout]) -> bool:
    """Whether the model is so sure of its responses to a prompt that more at the same temperature would repeat them."""
    return 2 * len(without_repetitions(group)) <= len(group)


def exploring_params(own: SamplingParams, settings: RetrySettings) -> dict[str, object]:
    """The changes to the sampling parameters for a prompt that `is_stuck`."""
    if settings.temperature_factor == 1:
        return {}
    return {"temperature": own.temperature * settings.temperature_factor, "top_k": min(own.top_k or _TOP_K, _TOP_K)}


def _shared_responses(groups: Iterable[Sequence[Rollout]]) -> set[bytes]:
    """Those that several prompts have, as a wordy label does. Collective over the data-parallel group."""
    own = [response for group in groups for response in _responses(group)]
    return {response for response, count in Counter(chain(*of_all_replicas(own))).items() if count > 1}


def _responses(group: Sequence[Rollout]) -> set[bytes]:
    return {each.response.numpy().tobytes() for each in group}


def _has_no_score(rollout: Rollout) -> bool:
    return rollout.reward is not None and not rollout.is_judged
