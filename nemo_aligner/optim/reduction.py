"""Reduces gradients over the ranks that hold copies of a parameter, and takes their norm."""

from collections.abc import Iterable, Iterator, Sequence

import torch
from megatron.core import parallel_state
from megatron.core.tensor_parallel.layers import param_is_not_tensor_parallel_duplicate
from torch.distributed import ProcessGroup
from torch.nn import Parameter

from nemo_aligner.common.device import current_device
from nemo_aligner.layers.mixture_layer import is_of_parallel_expert

_BUCKET_BYTES = 1 << 28  # of gradients that are copied into one tensor for one collective


def has_replicas() -> bool:
    return parallel_state.get_data_parallel_world_size() > 1


def has_parallel_experts() -> bool:
    return parallel_state.get_expert_model_parallel_world_size() > 1


def all_reduce_(gradients: Sequence[torch.Tensor], group: ProcessGroup, divisor: int = 1) -> None:
    """Divide each gradient by `divisor`, and sum it over the ranks of `group`, in place."""
    if group.size() == 1 and divisor == 1:
        return
    for bucket in _buckets(gradients):
        if len(bucket) == 1 and bucket[0].is_contiguous():
            torch.distributed.all_reduce(bucket[0].div_(divisor), group=group)
            continue
        joined = torch.cat([gradient.flatten() for gradient in bucket])
        torch.distributed.all_reduce(joined.div_(divisor), group=group)
        for gradient, part in zip(bucket, joined.split([gradient.numel() for gradient in bucket]), strict=True):
            gradient.copy_(part.view_as(gradient))


def _buckets(gradients: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    bucket: list[torch.Tensor] = []
    num_bytes = 0
    for gradient in gradients:
        if bucket and num_bytes + gradient.nbytes > _BUCKET_BYTES:
            yield bucket
            bucket = []
            num_bytes = 0
        bucket.append(gradient)
        num_bytes += gradient.nbytes
    if bucket:
        yield bucket


def average_over_replicas_(parameters: Sequence[Parameter]) -> None:
    """Average each parameter's `grad` over the data-parallel replicas.

    The gradient of a parallel expert already includes the tokens of its expert-parallel group, so it is summed only
    over the ranks that hold the same expert.
    """
    replicas = parallel_state.get_data_parallel_group()
    dense = [parameter.grad for parameter in parameters if not is_of_parallel_expert(parameter)]
    experts = [parameter.grad for parameter in parameters if is_of_parallel_expert(parameter)]
    all_reduce_(dense, replicas, divisor=replicas.size())
    if experts:
        all_reduce_(experts, parallel_state.get_data_modulo_expert_parallel_group(), divisor=replicas.size())


def has_partial_gradient(parameter: Parameter) -> bool:
    """Return whether each tensor-parallel rank computes only a term of the parameter's gradient.

    That holds for all norms with sequence parallelism, and for QK norms, which see only a rank's own heads.
    """
    is_marked = getattr(parameter, "sequence_parallel", False) or getattr(parameter, "sequence_parallel_enabled", False)
    return is_marked and parallel_state.get_tensor_model_parallel_world_size() > 1


def tied_copy(chunks: Iterable[torch.nn.Module]) -> Parameter | None:
    """Return this pipeline stage's copy of a tied embedding, or None if it shares none with another stage."""
    if parallel_state.get_pipeline_model_parallel_world_size() == 1:
        return None
    for chunk in chunks:
        if chunk.share_embeddings_and_output_weights and (chunk.pre_process or chunk.post_process):
            return chunk.shared_embedding_or_output_weight()
    return None


def reduce_added_(parameters: Sequence[Parameter]) -> None:
    """Reduce the gradients of parameters that a subclass has added, of which every rank has a copy.

    They are summed over the pipeline stages, and averaged over all other ranks. A parameter that no rank has used keeps
    None as its gradient.
    """
    world = torch.distributed.group.WORLD
    if not parameters or world.size() == 1:
        return
    num_users = torch.tensor([float(parameter.grad is not None) for parameter in parameters], device=current_device())
    torch.distributed.all_reduce(num_users)
    used = [parameter for parameter, count in zip(parameters, num_users.tolist(), strict=True) if count]
    for parameter in used:
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter, dtype=parameter.grad_dtype)
    divisor = world.size() // parallel_state.get_pipeline_model_parallel_world_size()
    all_reduce_([parameter.grad for parameter in used], world, divisor=divisor)


def is_counted_here(parameter: torch.Tensor) -> bool:
    """Return whether this rank counts the parameter in the global gradient norm, so that copies count only once."""
    if parallel_state.get_expert_model_parallel_rank() > 0 and not is_of_parallel_expert(parameter):
        return False
    return not getattr(parameter, "shared", False) and param_is_not_tensor_parallel_duplicate(parameter)


def ranks_of_one_model() -> ProcessGroup:
    """Return the group of ranks that together hold each weight of the model."""
    if has_parallel_experts():
        return parallel_state.get_model_parallel_group(with_expert_parallel=True)
    return parallel_state.get_model_parallel_group()


def norm_over_ranks(gradients: list[torch.Tensor], group: ProcessGroup) -> torch.Tensor:
    """Return the gradients' 2-norm (fp32 scalar) over the ranks of `group`; pass each gradient on exactly one rank."""
    squared = torch.nn.utils.get_total_norm(gradients).float().square().to(current_device())
    torch.distributed.all_reduce(squared, group=group)
    return squared.sqrt()
