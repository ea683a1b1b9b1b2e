"""`layers.packed_attention` as Triton kernels, in the way of FlashAttention-2 (arXiv:2307.08691).

PyTorch's attention has no soft cap, and would need a copy of a shared prompt for each response. Sums have a fixed
order: one kernel computes the gradient of queries, another that of keys and values. Scores are in units of log 2.

Legend: T tokens, G key/value groups of Q queries, N = G * Q, X = Q + 2, D channels per head.
"""

import math
from typing import TYPE_CHECKING, Any

import torch
import triton
import triton.language as tl

from nemo_aligner.layers.config import ALL_BEFORE, AttentionOptions
from nemo_aligner.layers.kernels import launch
from nemo_aligner.layers.kernels.softmax import LOWEST, add_block, score_options, scores_and_slopes
from nemo_aligner.layers.ops import Gradient

if TYPE_CHECKING:
    from nemo_aligner.layers.packed_attention import PackedSequences

# A program's own tokens, the others that it reads at a time, warps and stages; the best of those tried on an H200.
_FORWARD, _OF_QUERIES, _OF_KEYS, _OF_WIDE_KEYS = (64, 64, 4, 3), (64, 64, 4, 2), (64, 32, 4, 3), (64, 64, 8, 2)
_SMALLEST = 32, 32, 4, 1


def packed_attention(
    query_TND: torch.Tensor, key_TGD: torch.Tensor, value_TGD: torch.Tensor, sequences: "PackedSequences",
    dropout: float = 0.0, options: AttentionOptions = ALL_BEFORE,
) -> torch.Tensor:  # fmt: skip
    if dropout > 0 or not _can_compute(query_TND):
        return NotImplemented
    heads = [x.unflatten(1, (key_TGD.size(1), -1)) for x in (query_TND, key_TGD, value_TGD)]
    return _Attention.apply(torch.cat(heads, dim=2), sequences, options, options.sinks)


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> torch.Tensor:
        context_TND, ctx.gradient = attention_of_heads(*inputs[:3])
        return context_TND.detach()  # or it would refer to this node, and the node to it

    @staticmethod
    def backward(ctx: Any, grad_TND: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        grad_TGXD, *of_sinks = vars(ctx).pop("gradient")(grad_TND)
        return grad_TGXD, None, None, of_sinks[0] if of_sinks else None


def _can_compute(x: torch.Tensor) -> bool:
    return x.itemsize == 2 and x.size(-1) <= 256 and launch.shared_memory(x.device) > 96 * 1024  # from Ampere on


def attention_of_heads(
    heads_TGXD: torch.Tensor, sequences: "PackedSequences", options: AttentionOptions
) -> tuple[torch.Tensor, Gradient]:
    if not _can_compute(heads_TGXD):
        return NotImplemented
    num_tokens, num_groups, num_heads, head_dim = heads_TGXD.shape
    num_queries, sizes = num_heads - 2, score_options(heads_TGXD, options)
    context_TND = heads_TGXD.new_empty(num_tokens, num_groups * num_queries, head_dim)
    # For each query: the log of its softmax's denominator, and the dot product of its output and the output's gradient.
    sums_2NT = heads_TGXD.new_empty(2, context_TND.size(1), num_tokens, dtype=torch.float32)
    is_tight = launch.shared_memory(heads_TGXD.device) < 780 * sizes["BLOCK_D"]  # the tiles above would not fit
    is_tight |= head_dim > 128 and launch.has_tensor_memory(heads_TGXD.device)

    def run(kernel: Any, tile: tuple[int, ...], *tensors: torch.Tensor | int | None) -> None:
        def start(tile: tuple[int, ...]) -> None:
            own, others, warps, stages = tile
            kernel[(context_TND.size(1), len(sequences.lengths), triton.cdiv(max(sequences.lengths), own))](
                heads_TGXD, sequences.table_Q5, sums_2NT, num_tokens, *tensors, G=num_groups, Q=num_queries,
                WINDOW=options.window, OWN=own, OTHERS=others, num_warps=warps, num_stages=stages, **sizes,
            )  # fmt: skip

        launch.run_with_fallback(start, _SMALLEST if is_tight else tile, _SMALLEST)

    def gradient(grad_TND: torch.Tensor) -> list[torch.Tensor]:
        grad_TND, grad_TGXD = grad_TND.contiguous(), torch.empty_like(heads_TGXD)
        run(_queries_kernel, _OF_QUERIES, context_TND, grad_TND, grad_TGXD)
        # Key and value gradients are computed per query head, so that there are enough programs even with few groups.
        grad_TN2D = grad_TGXD[:, :, 1:] if num_queries == 1 else grad_TND.new_empty(*grad_TND.shape[:2], 2, head_dim)
        run(_keys_kernel, _OF_KEYS if head_dim <= 128 else _OF_WIDE_KEYS, grad_TND, grad_TN2D, grad_TN2D.stride(1))
        if num_queries > 1:
            torch.sum(grad_TN2D.unflatten(1, (num_groups, -1)), dim=2, out=grad_TGXD[:, :, -2:])
        if options.sinks is None:
            return [grad_TGXD]
        share_NT = torch.exp2(_in_log2(options.sinks) - sums_2NT[0])
        return [grad_TGXD, -(share_NT * sums_2NT[1]).sum(1).to(options.sinks.dtype)]

    run(_queries_kernel, _FORWARD, context_TND, None, None)
    if options.sinks is not None:  # with the larger sums and smaller context, the gradient's kernels need no change
        with_sinks_NT = torch.logaddexp2(sums_2NT[0], _in_log2(options.sinks))
        context_TND *= torch.exp2(sums_2NT[0] - with_sinks_NT).t()[:, :, None]
        sums_2NT[0] = with_sinks_NT
    return context_TND, gradient


def _in_log2(sinks_N: torch.Tensor) -> torch.Tensor:
    return sinks_N.detach().float()[:, None] / math.log(2)


@triton.jit(do_not_specialize=["num_tokens"])
def _queries_kernel(
    heads, table, sums, num_tokens, context, of_context, of_heads, G: tl.constexpr, Q: tl.constexpr,
    WINDOW: tl.constexpr, OWN: tl.constexpr, OTHERS: tl.constexpr, D: tl.constexpr, BLOCK_D: tl.constexpr,
    SCALE: tl.constexpr, SOFTCAP: tl.constexpr,
):  # fmt: skip
    """Compute the attention output of a block of queries, and the log of each query's softmax denominator.

    Given the output's gradient `of_context`, compute the gradient of the queries instead.
    """
    n, d, width = tl.program_id(0), tl.arange(0, BLOCK_D)[None, :], G * (Q + 2) * D
    place, start, length, whole = _sequence(table, tl.program_id(1))
    first = (tl.cdiv(length, OWN) - 1 - tl.program_id(2)) * OWN  # those with the most keys begin
    if first < 0:
        return
    i = first + tl.arange(0, OWN)
    token, inside = (place + i).to(tl.int64)[:, None], (i < length)[:, None] & (d < D)
    at_query, at_context = token * width + (n + n // Q * 2) * D + d, (token * G * Q + n) * D + d
    query, sums = tl.load(heads + at_query, inside, 0.0), sums + n * num_tokens + place + i
    highest, total = tl.full([OWN], LOWEST, tl.float32), tl.zeros([OWN], tl.float32)
    result = tl.zeros([OWN, BLOCK_D], tl.float32)
    if of_context is not None:
        grad, log_total = tl.load(of_context + at_context, inside, 0.0), tl.load(sums, i < length, 0.0)
        mean = tl.sum(grad.to(tl.float32) * tl.load(context + at_context, inside, 0.0).to(tl.float32), axis=1)
        tl.store(sums + G * Q * num_tokens, mean, i < length)
    end = start + tl.minimum(first + OWN, length)
    for t in range(0 if WINDOW is None else tl.maximum(start + first - WINDOW, 0), end, OTHERS):
        j = t + tl.arange(0, OTHERS)
        of_key = tl.minimum(j, end - 1) + tl.where(j < start, whole, place - start)
        at = heads + of_key.to(tl.int64)[:, None] * width + (n // Q * (Q + 2) + Q) * D + d
        key, value = tl.load(at, d < D, 0.0), tl.load(at + D, d < D, 0.0)
        score, slope = scores_and_slopes(query, key, SCALE, SOFTCAP)
        score = tl.where(_sees((start + i)[:, None], j[None, :], WINDOW), score, -float("inf"))
        if of_context is None:
            highest, total, result = add_block(highest, total, result, score, value)
        else:
            of_score = tl.exp2(score - log_total[:, None]) * (tl.dot(grad, tl.trans(value)) - mean[:, None]) * slope
            result = tl.dot(of_score.to(key.dtype), key, result)
    if of_context is None:
        tl.store(context + at_context, result / total[:, None], inside)
        tl.store(sums, highest + tl.log2(total), i < length)
    else:
        tl.store(of_heads + at_query, result * SCALE, inside)


@triton.jit(do_not_specialize=["num_tokens"])
def _keys_kernel(
    heads, table, sums, num_tokens, of_context, result, stride, G: tl.constexpr, Q: tl.constexpr, WINDOW: tl.constexpr,
    OWN: tl.constexpr, OTHERS: tl.constexpr, D: tl.constexpr, BLOCK_D: tl.constexpr, SCALE: tl.constexpr,
    SOFTCAP: tl.constexpr,
):  # fmt: skip
    """Compute the gradient of a block of keys and values that comes from one query head.

    The gradient is summed over all sequences that attend to the block.
    """
    n, number, d, width = tl.program_id(0), tl.program_id(1), tl.arange(0, BLOCK_D)[None, :], G * (Q + 2) * D
    place, start, length, _ = _sequence(table, number)
    first, end = start + tl.program_id(2) * OWN, start + length
    if first >= end:
        return
    j = first + tl.arange(0, OWN)[:, None]
    own, inside = (place + j - start).to(tl.int64), (j < end) & (d < D)
    at = heads + own * width + (n // Q * (Q + 2) + Q) * D + d
    key, value = tl.load(at, inside, 0.0), tl.load(at + D, inside, 0.0)
    of_key, of_value = tl.zeros([OWN, BLOCK_D], tl.float32), tl.zeros([OWN, BLOCK_D], tl.float32)
    for other in range(number, number + 1 + tl.load(table + 5 * number + 4)):
        place, start, length, _ = _sequence(table, other)
        end = start + tl.where(other == number, length, 0)  # it attends to our keys before this position
        reach = length if WINDOW is None else tl.minimum(length, first + OWN + WINDOW - start)
        for t in range(tl.maximum(first - start, 0), tl.where(first < end, reach, 0), OTHERS):
            i = t + tl.arange(0, OTHERS)
            token, is_query = (place + i).to(tl.int64)[:, None], (i < length)[:, None] & (d < D)
            query = tl.load(heads + token * width + (n + n // Q * 2) * D + d, is_query, 0.0)
            grad = tl.load(of_context + (token * G * Q + n) * D + d, is_query, 0.0)
            log_total = tl.load(sums + n * num_tokens + place + i, i < length, 0.0)[None, :]
            mean = tl.load(sums + (G * Q + n) * num_tokens + place + i, i < length, 0.0)[None, :]
            score, slope = scores_and_slopes(key, query, SCALE, SOFTCAP)
            weight = tl.where(_sees((start + i)[None, :], j, WINDOW) & (j < end), tl.exp2(score - log_total), 0.0)
            of_value = tl.dot(weight.to(grad.dtype), grad, of_value)
            of_key = tl.dot((weight * (tl.dot(value, tl.trans(grad)) - mean) * slope).to(query.dtype), query, of_key)
    tl.store(result + (own * G * Q + n) * stride + d, of_key * SCALE, inside)
    tl.store(result + (own * G * Q + n) * stride + D + d, of_value, inside)


@triton.jit
def _sequence(table, number):
    line = table + 5 * number
    return tl.load(line), tl.load(line + 1), tl.load(line + 2), tl.load(line + 3)


@triton.jit
def _sees(query, key, WINDOW: tl.constexpr):
    return key <= query if WINDOW is None else (key <= query) & (key >= query - WINDOW)
