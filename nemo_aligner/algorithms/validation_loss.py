"""Validation without a reward: the loss of the validation set's own responses."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from nemo_aligner.distributed.rollouts import gather_rollouts
from nemo_aligner.generation.given_responses import GivenRollouts
from nemo_aligner.log import warn_once
from nemo_aligner.rollout import Prompt, Rollout
from nemo_aligner.sampling.selection import Selection


def responses_to_validate(prompts: Sequence[Prompt], given: GivenRollouts, selection: Selection) -> list[Rollout]:
    """Those responses of the prompts that training would imitate, if they were in the training set."""
    counted = [prompt for prompt in prompts if not prompt.is_padding]
    rollouts = [given.rollout(prompt, number) for prompt in counted for number in range(len(prompt.record["rollouts"]))]
    return [replace(each, weight=1.0) for each in selection.choose(rollouts, step=0) if each.is_fit and each.weight > 0]


def mean_loss(
    own: Sequence[Rollout], loss: Callable[[list[Rollout]], float], batch_size: int, say: Callable[[str], None]
) -> float:
    """Nats per trained token over the rollouts of all replicas; NaN without any. Collective over the job.

    Args:
        loss: the mean of up to `batch_size` rollouts that all ranks have.
        say: is told the progress.
    """
    rollouts, total = gather_rollouts(own), 0.0
    if not rollouts:
        warn_once("the validation set has no response that training would accept, so it has no loss")
        return math.nan
    for start in range(0, len(rollouts), batch_size):
        say(f"{start:,} of {len(rollouts):,} responses")
        batch = rollouts[start : start + batch_size]
        total += loss(batch) * sum(each.num_sampled for each in batch)
    return total / sum(each.num_sampled for each in rollouts)
