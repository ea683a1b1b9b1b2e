"""Log-probabilities of given tokens from hidden states, materializing logits for one vocabulary piece at a time.

A piece is a part of this rank's vocabulary shard; the arithmetic is that of `logprobs`, applied a level deeper. On a
GPU each piece takes one kernel, forward and backward.
The split is over the vocabulary, not over positions, because the weight gradient of a piece is then one matmul, written
to (or accumulated in) its rows; a split over positions would accumulate into the whole weight's gradient repeatedly.

Legend: R positions, H hidden size, V padded vocabulary over all TP ranks, C entries of a piece.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from megatron.core import parallel_state

from nemo_aligner.compat.torch.cpu_linear import linear, matmul
from nemo_aligner.compat.torch.float32_accumulation import add_product_
from nemo_aligner.layers import logprobs
from nemo_aligner.layers.attend import softcapped
from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.weight_gradients import add_to_main_grad, dummy_gradient


@dataclass(frozen=True)
class OutputLayer:
    """Multiplies hidden states by the output layer's weight, forward and backward, one piece at a time.

    Attributes:
        reduce_hidden: all-reduce the gradient of `hidden_RH` over the TP ranks; otherwise it stays partial.
        fuse_weight: add the weight's gradient to `weight_VH.main_grad`, as megatron-core's linear layers do with
            `gradient_accumulation_fusion`.
        num_tokens: ids from here on are padding, with a probability of 0; None if there is none.
        softcap: see `attend.softcapped`; None for no limit of the logits. The caller applies it.
    """

    reduce_hidden: bool
    fuse_weight: bool
    num_tokens: int | None = None
    softcap: float | None = None

    def pieces(self, hidden_RH: torch.Tensor, weight_VH: torch.Tensor) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield each piece's slice of this rank's vocabulary, and its logits [R, C]."""
        for piece in piece_slices(len(hidden_RH), logprobs.num_tokens_here(len(weight_VH), self.num_tokens)):
            yield piece, linear(hidden_RH, weight_VH[piece])

    def gradients(
        self,
        hidden_RH: torch.Tensor,
        weight_VH: torch.Tensor,
        gradient_of: Callable[[slice, torch.Tensor], torch.Tensor],
        needs_weight: bool,
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Return the gradients of the hidden states and the weight. `gradient_of` gives that of a piece's logits."""
        grad_hidden_RH = torch.zeros_like(hidden_RH, dtype=torch.promote_types(hidden_RH.dtype, torch.float32))
        grad_weight_VH = None
        if needs_weight and not self.fuse_weight:
            grad_weight_VH = torch.empty_like(weight_VH)
            grad_weight_VH[logprobs.num_tokens_here(len(weight_VH), self.num_tokens) :] = 0
        for piece, logits_RC in self.pieces(hidden_RH, weight_VH):
            grad_RC = gradient_of(piece, logits_RC)
            add_product_(grad_hidden_RH, grad_RC, weight_VH[piece])
            if grad_weight_VH is not None:
                grad_weight_VH[piece] = matmul(grad_RC.t(), hidden_RH)
            elif needs_weight:
                add_to_main_grad(weight_VH.main_grad[piece], grad_RC, hidden_RH)
        grad_hidden_RH = grad_hidden_RH.to(hidden_RH.dtype)
        if self.reduce_hidden:
            torch.distributed.all_reduce(grad_hidden_RH, group=parallel_state.get_tensor_model_parallel_group())
        if needs_weight and self.fuse_weight:
            grad_weight_VH = dummy_gradient(weight_VH)
        return grad_hidden_RH, grad_weight_VH


class TargetLogprobs(torch.autograd.Function):
    """`apply(hidden_RH, weight_VH, targets_R, reduce_hidden, fuse_weight, num_tokens, softcap)` -> float32 [R].

    The result is equal on all TP ranks.

    All ranks of the tensor-parallel group must call it. The backward pass recomputes the logits: the output layer costs
    a third more, but only the hidden states and two numbers per position are saved.

    Args:
        hidden_RH: equal on all TP ranks.
        weight_VH: [V/TP, H], this rank's rows of the output layer, in the dtype of `hidden_RH`.
        targets_R: int64 ids in [0, num_tokens).
        reduce_hidden, fuse_weight, num_tokens, softcap: see `OutputLayer`.
    """

    @staticmethod
    def forward(ctx, hidden_RH, weight_VH, targets_R, reduce_hidden, fuse_weight, num_tokens=None, softcap=None):
        group = parallel_state.get_tensor_model_parallel_group()
        targets_R = targets_R - parallel_state.get_tensor_model_parallel_rank() * weight_VH.size(0)
        dtype = torch.promote_types(hidden_RH.dtype, torch.float32)
        maxima_R, exp_sums_R, target_logits_R = torch.zeros(3, len(targets_R), dtype=dtype, device=hidden_RH.device)
        # Not -inf: where all logits are -inf, the difference of two maxima would be NaN.
        maxima_R.fill_(torch.finfo(dtype).min)
        ctx.layer = OutputLayer(reduce_hidden, fuse_weight, num_tokens, softcap)
        for piece, logits_RC in ctx.layer.pieces(hidden_RH, weight_VH):
            add_piece_(maxima_R, exp_sums_R, target_logits_R, logits_RC, targets_R, piece.start, softcap)

        own_maxima_R, maxima_R = maxima_R, maxima_R.clone()
        torch.distributed.all_reduce(maxima_R, torch.distributed.ReduceOp.MAX, group=group)
        sums = torch.stack((exp_sums_R * (own_maxima_R - maxima_R).exp(), target_logits_R))
        torch.distributed.all_reduce(sums, group=group)
        exp_sums_R, target_logits_R = sums.unbind()

        ctx.save_for_backward(hidden_RH, weight_VH, targets_R, maxima_R, exp_sums_R)
        return target_logits_R - maxima_R - exp_sums_R.log()

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx, grad_R):
        hidden_RH, weight_VH, targets_R, maxima_R, exp_sums_R = ctx.saved_tensors
        grad_R = grad_R.contiguous()

        def gradient_of(piece: slice, logits_RC: torch.Tensor) -> torch.Tensor:
            return piece_gradient(logits_RC, targets_R, piece.start, maxima_R, exp_sums_R, grad_R, ctx.layer.softcap)

        gradients = ctx.layer.gradients(hidden_RH, weight_VH, gradient_of, ctx.needs_input_grad[1])
        return *gradients, None, None, None, None, None


@with_kernel
def add_piece_(
    maxima_R: torch.Tensor,
    exp_sums_R: torch.Tensor,
    target_logits_R: torch.Tensor,
    logits_RC: torch.Tensor,
    targets_R: torch.Tensor,
    first: int,
    softcap: float | None = None,
) -> None:
    """Online softmax: update each position's running statistics with the logits of a piece, in place.

    Args:
        maxima_R, exp_sums_R, target_logits_R: the largest logit so far, the sum of exp(logit - largest), and the
            target's logit, or 0 before its piece is processed.
        logits_RC: contiguous.
        targets_R: int64, the target's index relative to this shard; it may lie in another one.
        first: index in this shard of the piece's first entry.
    """
    logits_RC, before_R = softcapped(logits_RC, softcap), maxima_R.clone()
    torch.maximum(maxima_R, logits_RC.amax(dim=1).to(maxima_R.dtype), out=maxima_R)
    exp_sums_R *= (before_R - maxima_R).exp()
    exp_sums_R += logprobs.shard_exp_sums(logits_RC[None], maxima_R[None])[0]
    place_R, zeros_R = targets_R - first, torch.zeros_like(maxima_R)
    target_logits_R += logprobs.shard_target_logits(logits_RC[None], place_R[None], zeros_R[None])[0]


@with_kernel
def piece_gradient(
    logits_RC: torch.Tensor,
    targets_R: torch.Tensor,
    first: int,
    maxima_R: torch.Tensor,
    exp_sums_R: torch.Tensor,
    grad_R: torch.Tensor,
    softcap: float | None = None,
) -> torch.Tensor:
    """The gradient of a piece's logits, [R, C] in their dtype.

    Args:
        logits_RC, targets_R, first: as above. The memory of the logits may be reused for the result.
        maxima_R, exp_sums_R: over the whole vocabulary.
        grad_R: gradient of the log-probabilities, contiguous.
    """
    logits_RC, per_position = softcapped(logits_RC, softcap), (targets_R - first, maxima_R, exp_sums_R, grad_R)
    grad_RC = logprobs.shard_gradient(logits_RC[None], *(tensor[None] for tensor in per_position))[0]
    return grad_RC if softcap is None else grad_RC * (1 - (logits_RC / softcap).square())


def piece_slices(num_positions: int, num_ids: int) -> Iterator[slice]:
    """Split `num_ids` ids into pieces whose logits have at most `MAX_CHUNK_ENTRIES` entries."""
    size = max(1, logprobs.MAX_CHUNK_ENTRIES // max(1, num_positions))
    if size > 128:
        size -= size % 128  # aligned for tensor cores
    for start in range(0, num_ids, size):
        yield slice(start, min(start + size, num_ids))
