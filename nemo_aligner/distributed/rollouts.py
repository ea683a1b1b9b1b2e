"""Sends rollouts between data-parallel replicas."""

from collections.abc import Sequence
from itertools import zip_longest

import torch
from megatron.core import parallel_state

from nemo_aligner.distributed.collectives import of_all_replicas
from nemo_aligner.rollout import Prompt, Rollout


def gather_rollouts(rollouts: Sequence[Rollout]) -> list[Rollout]:
    """Return the rollouts of all replicas, interleaved: the first of each replica, then the second, and so on.

    With several replicas, the result holds copies with only the fields that the loss needs. Collective over the
    data-parallel group.
    """
    if parallel_state.get_data_parallel_group().size() == 1:
        return list(rollouts)
    own = [
        (
            each.before.numpy(),
            each.response.numpy(),
            {"is_end": each.is_fit, "logprob": each.logprob, "turns": each.turns, "weight": each.weight},
        )
        for each in rollouts
    ]
    return [
        Rollout(Prompt(torch.from_numpy(row[0])), torch.from_numpy(row[1]), **row[2])
        for rows in zip_longest(*of_all_replicas(own))
        for row in rows
        if row is not None
    ]
