"""Keeps the ranks' copies of a weight equal, and its shards apart, whatever a script has done to them."""

from collections.abc import Iterable, Sequence

import torch
from megatron.core import parallel_state
from torch.distributed import ProcessGroup
from torch.nn import Parameter

from nemo_aligner.common.device import current_device
from nemo_aligner.distributed.collectives import of_all_ranks
from nemo_aligner.layers.mixture_layer import is_of_parallel_expert


def checksums(weights: Iterable[torch.Tensor]) -> torch.Tensor:
    """Return an exact checksum of each tensor's bits, int64 [tensors] on the device."""
    words = (weight.detach().reshape(-1).view(torch.int16) for weight in weights)
    sums = [each.sum(dtype=torch.int16).to(current_device()) for each in words]  # a wider sum would copy the tensor
    return torch.stack(sums).long()


def equalize_(weights: Sequence[Parameter], group: ProcessGroup) -> list[Parameter]:
    """Give all ranks of the group the first rank's values, and return the weights whose values have differed."""
    if not weights or group.size() == 1:
        return []
    own = checksums(weights)
    extremes = torch.stack([own, -own])
    torch.distributed.all_reduce(extremes, torch.distributed.ReduceOp.MAX, group=group)
    spreads = extremes.sum(0).tolist()
    differing = [weight for weight, spread in zip(weights, spreads, strict=True) if spread]
    for weight in differing:
        torch.distributed.broadcast(weight.data, group=group, group_src=0)
    return differing


def check_shards_differ(parameters: Sequence[Parameter]) -> bool:
    """Check that no script has summed the gradients of different tensor-parallel shards. Collective over these ranks.

    Returns:
        Whether that could be checked, which takes a shard whose gradient is not zero.

    Raises:
        RuntimeError: if all shards have the same gradients.
    """
    group = parallel_state.get_tensor_model_parallel_group()
    if group.size() == 1:
        return True
    shards = [each for each in parameters if getattr(each, "tensor_model_parallel", False)]
    own = [each.grad.norm(dtype=torch.float32).item() for each in shards if each.grad is not None]
    of_ranks = of_all_ranks(own, group)
    if any(own) and all(norms == own for norms in of_ranks):
        raise RuntimeError(
            "different shards of the weights have the same gradient, as after an all_reduce of grad; remove that, "
            "and any division of the loss by the world size, since the policy averages its replicas' gradients itself"
        )
    return any(map(any, of_ranks))


def equalize_chunks_(weights: Sequence[Parameter]) -> list[Parameter]:
    """Apply `equalize_` to the weights of the model chunks, over the ranks that hold the same part. Collective."""
    unsplit = [weight for weight in weights if not getattr(weight, "tensor_model_parallel", False)]
    dense = [weight for weight in weights if not is_of_parallel_expert(weight)]
    experts = [weight for weight in weights if is_of_parallel_expert(weight)]
    return [
        *equalize_(unsplit, parallel_state.get_tensor_model_parallel_group()),
        *equalize_(dense, parallel_state.get_data_parallel_group()),
        *equalize_(experts, parallel_state.get_data_modulo_expert_parallel_group()),
    ]
