"""Collectives over the process groups of a job, and padding that the ranks agree on.

Every function documents which ranks must call it. A group of None means all ranks; a source is a global rank; results
of collectives are on this process's GPU. A tensor that cannot be sent raises on every rank, so that none hangs.
"""

import warnings
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import torch
from megatron.core import parallel_state
from torch.distributed import ProcessGroup

from nemo_aligner.common.device import current_device
from nemo_aligner.common.tensors import batch_pad_to_fixed_len


def over_ranks(reduce: str, number: float, group: ProcessGroup | None = None) -> float:
    """The "MIN", "MAX" or "SUM" of a number over the ranks of the group; all of them must call it."""
    reduced = torch.tensor(number, device=current_device())
    torch.distributed.all_reduce(reduced, getattr(torch.distributed.ReduceOp, reduce), group=group)
    return reduced.item()


def of_all_replicas[T](own: T) -> list[T]:
    """Each data-parallel replica's object, in their order; all ranks of the data-parallel group must call it."""
    return of_all_ranks(own, parallel_state.get_data_parallel_group())


def of_all_ranks[T](own: T, group: ProcessGroup) -> list[T]:
    """Return each rank's object, in the group's order; all ranks of the group must call it."""
    gathered = [own] * group.size()
    torch.distributed.all_gather_object(gathered, own, group)
    return gathered


def broadcast_tensor(
    tensor: torch.Tensor | None, src: int, group: ProcessGroup | None, dtype: torch.dtype | None = None
) -> torch.Tensor:
    """Send a tensor whose shape and dtype only the source knows; all ranks of the group must call it.

    Args:
        tensor: any shape, dtype and device on rank `src`; what other ranks pass is ignored.
        dtype: dtype that the source casts to before sending; None keeps the tensor's dtype.

    Returns:
        The tensor, on every rank of the group.

    Raises:
        ValueError: rank `src` passed None. Raised on every rank.
    """
    is_source = torch.distributed.get_rank() == src
    if is_source and tensor is not None:
        tensor = tensor.detach().to(device=current_device(), dtype=dtype).contiguous()
    header = [(tensor.shape, tensor.dtype) if is_source and tensor is not None else None]
    torch.distributed.broadcast_object_list(header, src=src, group=group, device=current_device())
    if header[0] is None:
        raise ValueError(f"rank {src} is the source of a broadcast but passed no tensor")

    shape, dtype = header[0]
    received = tensor if is_source else torch.empty(shape, dtype=dtype, device=current_device())
    torch.distributed.broadcast(_as_bytes(received), src=src, group=group)
    return received


def broadcast_tensor_within_pp(
    tensor: torch.Tensor | None, dtype: torch.dtype | None = None, from_last: bool = True
) -> torch.Tensor:
    """Send the last (or first) pipeline stage's tensor to all stages, each of which must call it.

    With a single stage, returns the tensor, cast if `dtype` is given. Otherwise like `broadcast_tensor`.
    """
    if parallel_state.get_pipeline_model_parallel_world_size() == 1:
        return tensor if dtype is None else tensor.to(dtype)
    if from_last:
        source = parallel_state.get_pipeline_model_parallel_last_rank()
    else:
        source = parallel_state.get_pipeline_model_parallel_first_rank()
    return broadcast_tensor(tensor, source, parallel_state.get_pipeline_model_parallel_group(), dtype)


def _as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """View of a contiguous tensor as a flat byte tensor: backends support bytes, but not every dtype."""
    return tensor.view(-1).view(torch.uint8)


def rebalance_nd_tensor(tensor: torch.Tensor, group: ProcessGroup | None) -> torch.Tensor:
    """Concatenate the rows of all ranks of the group, in group order; all of them must call it.

    Args:
        tensor: [rows, ...]; the number of rows, which may be 0, can differ between ranks, the rest must not.

    Returns:
        [sum of rows, ...] in the dtype of `tensor`, on every rank.

    Raises:
        ValueError: dtypes or row shapes differ, or a tensor has no dimension. Raised on every rank.
    """
    group_size = torch.distributed.get_world_size(group)
    headers = [None] * group_size
    torch.distributed.all_gather_object(headers, (tensor.shape, tensor.dtype), group=group)
    if len({(len(shape), shape[1:], dtype) for shape, dtype in headers}) > 1 or tensor.dim() == 0:
        raise ValueError(f"the ranks' tensors must agree in dtype and all dimensions but the first; they are {headers}")

    # The collective needs equal sizes: every rank pads to the largest number of rows.
    num_rows = [shape[0] for shape, _ in headers]
    share = torch.zeros(max(num_rows), *tensor.shape[1:], dtype=tensor.dtype, device=current_device())
    share[: len(tensor)] = tensor.detach()
    shares = [torch.empty_like(share) for _ in range(group_size)]
    torch.distributed.all_gather([_as_bytes(received) for received in shares], _as_bytes(share), group=group)
    return torch.cat([received[:count] for received, count in zip(shares, num_rows, strict=True)])


def run_distributed_inference(
    inputs: dict[str, torch.Tensor] | None = None, infer_fn: Callable[..., torch.Tensor] | None = None
) -> np.ndarray:
    """Scatter a batch of rank 0 over the replicas, infer, and gather the outputs; all ranks must call it.

    Args:
        inputs: on rank 0 only: "inputs" [B, S] token ids and "sequence_length" [B, 1].
        infer_fn: called as `infer_fn(inputs=(tokens, lengths))` with this replica's rows, int64 [B/DP, S] and [B/DP],
            on the GPU; returns a tensor of B/DP rows.

    Returns:
        B rows on every rank, in the order of `inputs`; bfloat16 outputs as float32.

    Raises:
        ValueError: B is not a multiple of DP, the two inputs differ in B, or the outputs are not B rows. Raised on
            every rank.
    """
    inputs = inputs or {}
    tokens = broadcast_tensor(inputs.get("inputs"), src=0, group=None, dtype=torch.int64)
    lengths = broadcast_tensor(inputs.get("sequence_length"), src=0, group=None, dtype=torch.int64).flatten()
    num_replicas = parallel_state.get_data_parallel_world_size()
    if len(tokens) != len(lengths):
        raise ValueError(f"'inputs' has {len(tokens)} rows, but 'sequence_length' has {len(lengths)}")
    if len(tokens) % num_replicas:
        raise ValueError(f"a batch of {len(tokens)} rows cannot be divided by {num_replicas} replicas: pad it first")

    replica = parallel_state.get_data_parallel_rank()
    rows_per_replica = len(tokens) // num_replicas
    own_rows = slice(replica * rows_per_replica, (replica + 1) * rows_per_replica)
    outputs = infer_fn(inputs=(tokens[own_rows], lengths[own_rows]))
    outputs = rebalance_nd_tensor(torch.as_tensor(outputs), parallel_state.get_data_parallel_group())
    if len(outputs) != len(tokens):
        raise ValueError(f"infer_fn made {len(outputs)} rows of a batch of {len(tokens)}")
    if outputs.dtype == torch.bfloat16:  # not supported by NumPy
        outputs = outputs.float()
    return outputs.cpu().numpy()


def pad_list(tensor_list: Sequence[torch.Tensor], pad_value: int | float) -> list[torch.Tensor]:
    """Right-pad matrices with `pad_value` to the widest of them. Local."""
    width = max((tensor.size(1) for tensor in tensor_list), default=0)
    return [torch.nn.functional.pad(tensor, (0, width - tensor.size(1)), value=pad_value) for tensor in tensor_list]


def common_width(lengths: Iterable[int], min_width: int | None, group: ProcessGroup | None) -> int:
    """The longest length on any rank of the group, at least `min_width`; all its ranks must call it."""
    longest = over_ranks("MAX", max(lengths, default=0), group)
    if min_width is not None and longest > min_width:
        warnings.warn(
            f"a sequence of {longest} tokens is longer than the {min_width} to pad to: padding to {longest}",
            stacklevel=3,
        )
    return max(longest, min_width or 0)


def pad_tensors_to_max_global_seq_len(
    list_of_tensors: Sequence[torch.Tensor],
    pad_value: int | float,
    group: ProcessGroup | None,
    sequence_length_to_pad_to: int | None = None,
) -> torch.Tensor:
    """Stack this rank's 1-D tensors at the width of the longest one of the group; all its ranks must call it.

    Args:
        list_of_tensors: this rank's rows; may be empty.
        pad_value: fills each row on the right.
        sequence_length_to_pad_to: a larger width to use instead. Longer data keeps its own width, with a warning.

    Returns:
        [rows, width] on the device and in the dtype of the rows; the width is equal on all ranks.
    """
    width = common_width(map(len, list_of_tensors), sequence_length_to_pad_to, group)
    return batch_pad_to_fixed_len(list_of_tensors, width, pad_value)
