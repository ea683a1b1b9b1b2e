"""Deals the kept rollouts of all replicas out to the optimizer steps of an RS step, and to the replicas."""

import math
from itertools import pairwise

import torch
from megatron.core import parallel_state

from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.distributed.rollouts import gather_rollouts
from nemo_aligner.layers.packing import deal_to_packs
from nemo_aligner.rollout import Prompt, Rollout, RolloutBatch


def optimizer_batches(own: RolloutBatch, num_steps: int, global_batch_size: int, in_packs: bool) -> list[RolloutBatch]:
    """This replica's rollouts for each optimizer step. Collective over the data-parallel group.

    The numbers of rollouts in the steps differ by at most one.

    Args:
        own: the kept rollouts of this replica.
        in_packs: the replicas get about as many tokens each; otherwise as many rows, of which some may only fill up.
    """
    rollouts, group = gather_rollouts(own.rollouts), parallel_state.get_data_parallel_group()
    bounds = [-(-step * len(rollouts) // num_steps) for step in range(num_steps + 1)]
    batches = []
    for start, end in pairwise(bounds):
        of_step = rollouts[start:end]
        if in_packs and group.size() > 1:
            lengths = [len(each.tokens) if each.is_in_loss else 0 for each in of_step]
            share = [of_step[row] for row in deal_to_packs(lengths, group.size())[group.rank()]]
        else:
            share = of_step[group.rank() :: group.size()]
        if not in_packs:
            filler = Rollout(Prompt(torch.tensor([own.pad_id])), torch.tensor([own.pad_id]), is_end=False)
            share += [filler] * (global_batch_size // group.size() - len(share))
        batches.append(RolloutBatch(share, own.pad_id, own.width))
    return batches


def mean_logprob(batch) -> float:
    """Of the response tokens that are trained on, as they were sampled; NaN if it is not known of all.

    Collective over the data-parallel group; `batch` as for `count_trained_rows`.
    """
    trained = [each for each in batch.rollouts if each.is_in_loss] if isinstance(batch, RolloutBatch) else []
    group = parallel_state.get_data_parallel_group()
    num_tokens = over_ranks("SUM", sum(each.num_sampled for each in trained), group)
    logprob = over_ranks("SUM", math.fsum(each.logprob for each in trained), group)
    return logprob / num_tokens if num_tokens else math.nan


def count_trained_rows(batch) -> int:
    """Rows with a token in the loss, over all replicas. Collective over the data-parallel group.

    Args:
        batch: this replica's part of a global batch, as `get_loss_and_metrics` takes it.
    """
    if isinstance(batch, RolloutBatch):
        count = sum(rollout.is_in_loss for rollout in batch.rollouts)
    else:
        count = (batch["mask"] != 0).any(dim=1).sum()
    return over_ranks("SUM", int(count), parallel_state.get_data_parallel_group())
