"""Stochastic rounding of an archive's float32 weights for a model in bf16."""

import itertools
from typing import Any

import torch
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensor, apply_factories

from nemo_aligner.checkpoint.stored_tensors import StoredTensors
from nemo_aligner.rounding import rounded


@torch.no_grad()
def reload_stochastically_(model: Any, stored: StoredTensors) -> None:
    """Reload a model's bf16 weights, in place, from a checkpoint of higher precision, with stochastic rounding.

    Loading the distributed checkpoint has rounded them to nearest. Each tensor is rounded as a whole before it is
    sharded, so the result is the same in every parallel layout, and equals a bf16 export. Memory holds one of a layer's
    tensors at a time.
    """
    sharded = model.sharded_state_dict()
    apply_factories(sharded)
    shards = [each for each in nested_values(sharded) if isinstance(each, ShardedTensor)]
    located = [(*stored.locate(each.key, each.global_offset[: each.prepend_axis_num]), each) for each in shards]
    in_bf16 = sorted((each for each in located if each[2].dtype == torch.bfloat16), key=lambda each: each[:2])
    for name, tensor_shards in itertools.groupby(in_bf16, key=lambda each: each[0]):
        if stored.is_in_bf16(name):
            continue
        tensor = stored.read(name)
        for expert, expert_shards in itertools.groupby(tensor_shards, key=lambda each: each[1]):
            weight = rounded(tensor[expert], torch.bfloat16, "stochastic")
            for *_, shard in expert_shards:
                _copy_shard(weight, shard)


def _copy_shard(weight: torch.Tensor, shard: ShardedTensor) -> None:
    """Copy a shard's slice of the unsharded `weight` into `shard.data`.

    The shard may have more rows of vocabulary padding than `weight`; these rows stay unchanged.
    """
    offsets = shard.global_offset[shard.prepend_axis_num :]
    part = weight[tuple(slice(start, start + size) for start, size in zip(offsets, shard.local_shape, strict=True))]
    shard.data[: len(part)] = part
