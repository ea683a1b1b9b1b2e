"""Scores a step's reference answers, to tell a broken reward from a model that never answers correctly."""

import contextlib
import sys
from collections.abc import Callable, Collection, Sequence

from torch.utils.data import Dataset

from nemo_aligner.algorithms.own_answers import OwnAnswers
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.generation.targets import Targets
from nemo_aligner.rewards.scorer import Scorer
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.phase import RolloutPhase


def score_references(
    dataset: Dataset,
    targets: Targets,
    rm: Scorer | None,
    sync: Callable[[bool], bool],
    sampled: Sequence[Rollout],
    step: int,
) -> list[Rollout] | None:
    """Return this replica's reference answers to the prompts of `sampled`, with their rewards. Collective over the job.

    The result is None on all ranks if a prompt has no answer that SFT could learn, or if the reward fails on them.
    """
    prompts = list(dict.fromkeys(rollout.prompt for rollout in sampled))
    answers = OwnAnswers(dataset, targets, seq_length=sys.maxsize)
    try:
        has_answers = all("answer" in prompt.record and answers.rollout(prompt) for prompt in prompts)
    except ConfigError:
        has_answers = False
    if not over_ranks("MIN", int(has_answers)):
        return None
    try:
        return RolloutPhase(answers, rm, sync, say=lambda _: None).run([prompts], Budget(1), _Unsaved(), step)
    except RewardError:
        return None


class _Unsaved:
    """The `RolloutStore` of a phase that no later start continues."""

    def load(self, prompts: Sequence[Prompt], max_rollouts: int) -> list[Rollout]:
        return []

    def add_responses(self, rollouts: Collection[Rollout]) -> None:
        pass

    def add_rewards(self, rollouts: Collection[Rollout]) -> None:
        pass

    def guarding(self, needed: Callable[[], list[Rollout]]) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()
