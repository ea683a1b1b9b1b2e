"""`layers.experts` as Triton kernels: all experts in one launch, which needs nothing from the host.

Legend: M tokens, H hidden size, E experts, K experts of a token, C = M * K choices, I inputs and O outputs of a matrix.
"""

import functools
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
import triton
import triton.language as tl

from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.kernels.launch import early_launch, let_next_begin, wait_for_previous
from nemo_aligner.layers.kernels.products import Tile, tile_product
from nemo_aligner.layers.products import product_in_parts

if TYPE_CHECKING:
    from nemo_aligner.layers.experts import Experts

# Multiplications of one expert from which cuBLAS, called for each, trains faster: some 50 us on an H200.
_LARGE_PRODUCT = 2**34


def mixture_in_parts(
    hidden_MH: torch.Tensor, experts: "Experts", for_router_MH: torch.Tensor | None = None
) -> torch.Tensor:
    """Return the weighted outputs [K, M, H] of each token's experts; NotImplemented for unsupported MoE options.

    It takes five launches: the router's scores, the choices, their sort by expert, and two grouped GEMMs.
    """
    has_more = experts.fc1.adapters or experts.fc2.adapters or experts.fc1.biases or experts.latent
    if has_more or experts.sigmoid_routing or experts.router_bias is not None or experts.activation.name is None:
        return NotImplemented
    num_tokens, num_experts = len(hidden_MH), len(experts.router)
    for_router_MH = hidden_MH if for_router_MH is None else for_router_MH
    scores_ZME = product_in_parts(for_router_MH, experts.router).view(-1, num_tokens, num_experts)
    weights_KM = hidden_MH.new_empty(experts.top_k, num_tokens)
    chosen_KM = torch.empty_like(weights_KM, dtype=torch.int32)
    _route_kernel[(num_tokens,)](
        scores_ZME, weights_KM, chosen_KM, Z=len(scores_ZME), E=num_experts, K=experts.top_k,
        BLOCK=triton.next_power_of_2(num_experts), OF_ALL=experts.has_shares_of_all, num_warps=1,
        **early_launch(hidden_MH.device),
    )  # fmt: skip
    if experts.scales is not None:
        weights_KM *= experts.scales[chosen_KM]
    order_C, counts_E = by_experts(chosen_KM.flatten(), num_experts)
    inner_CF = _grouped(hidden_MH, counts_E, experts.fc1.weights, experts.activation, order_C)
    return _grouped(inner_CF, counts_E, experts.fc2.weights, None, order_C, weights_KM).unflatten(0, weights_KM.shape)


@triton.jit
def _route_kernel(
    scores, weights, chosen, Z: tl.constexpr, E: tl.constexpr, K: tl.constexpr, BLOCK: tl.constexpr,
    OF_ALL: tl.constexpr, EARLY: tl.constexpr,
):  # fmt: skip
    let_next_begin(EARLY)
    token, num_tokens, e = tl.program_id(0), tl.num_programs(0), tl.arange(0, BLOCK)
    wait_for_previous(EARLY)
    score = tl.zeros([BLOCK], tl.float32)
    for part in tl.static_range(Z):
        score += tl.load(scores + (part * num_tokens + token) * E + e, mask=e < E, other=-float("inf"))
    score = score.to(weights.dtype.element_ty).to(tl.float32)  # as in training, so that it chooses the same
    # Choose K different experts even if the scores are NaN; their weights are then NaN too.
    left = tl.where(e < E, tl.where(score > -1e30, score, -1e30), -float("inf"))
    rank = tl.full([BLOCK], K, tl.int32)
    for k in tl.static_range(K):
        is_best = e == tl.argmax(left, axis=0)
        rank, left = tl.where(is_best, k, rank), tl.where(is_best, -float("inf"), left)
    weight = tl.exp(score - tl.max(score, axis=0))
    weight /= tl.sum(weight if OF_ALL else weight * (rank < K), axis=0)
    tl.store(weights + rank * num_tokens + token, weight.to(weights.dtype.element_ty), mask=rank < K)
    tl.store(chosen + rank * num_tokens + token, e, mask=rank < K)


def by_experts(chosen_C: torch.Tensor, num_experts: int) -> tuple[torch.Tensor, torch.Tensor]:
    order_C, counts_E = (chosen_C.new_empty(size, dtype=torch.int64) for size in (len(chosen_C), num_experts))
    _order_kernel[(num_experts,)](chosen_C, order_C, counts_E, len(chosen_C), 1024, **early_launch(chosen_C.device))
    return order_C, counts_E


@triton.jit(do_not_specialize=["size"])
def _order_kernel(chosen, order, counts, size, BLOCK: tl.constexpr, EARLY: tl.constexpr):
    """Sort the indices of the (token, expert) assignments by expert, and count each expert's assignments.

    This is a counting sort, with one program per expert.
    """
    let_next_begin(EARLY)
    expert, c, first, count = tl.program_id(0), tl.arange(0, BLOCK), 0, 0
    wait_for_previous(EARLY)
    for start in range(0, size, BLOCK):
        first += tl.sum((tl.load(chosen + start + c, mask=start + c < size, other=expert) < expert).to(tl.int32))
    for start in range(0, size, BLOCK):
        is_own = tl.load(chosen + start + c, mask=start + c < size, other=-1) == expert
        tl.store(order + first + count + tl.cumsum(is_own.to(tl.int32)) - 1, start + c, mask=is_own)
        count += tl.sum(is_own.to(tl.int32))
    tl.store(counts + expert, count)


def grouped_product(x_CI: torch.Tensor, counts_E: torch.Tensor, matrices: Sequence[torch.Tensor]) -> torch.Tensor:
    is_large = torch.is_grad_enabled() and len(x_CI) * matrices[0].numel() > _LARGE_PRODUCT * len(matrices)
    if is_large or len(x_CI) == 0 or torch.is_autocast_enabled("cuda"):
        return NotImplemented
    return _GroupedProduct.apply(x_CI.contiguous(), counts_E, *matrices)


class _GroupedProduct(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x_CI: torch.Tensor, counts_E: torch.Tensor, *matrices: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(x_CI if any(ctx.needs_input_grad[2:]) else None, counts_E, *matrices)
        return _grouped(x_CI, counts_E, matrices)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad_CO: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        (x_CI, counts_E, *matrices), grad_CO = ctx.saved_tensors, grad_CO.contiguous()
        of_matrices = [None] * len(matrices) if x_CI is None else _of_matrices(grad_CO, x_CI, counts_E).unbind()
        return _grouped(grad_CO, counts_E, [matrix.t() for matrix in matrices]), None, *of_matrices


def _tile(x: torch.Tensor, num_choices: int, num_experts: int, is_gated: bool) -> Tile:
    """Return the tile sizes for a grouped GEMM, such that one tile mostly holds all rows of an expert.

    The sizes are the best of those tried on an H200 for the shape of Qwen3-30B-A3B.
    """
    tokens = min(128, max(16, triton.next_power_of_2(2 * num_choices // num_experts)))
    if x.itemsize > 2:
        return Tile(32, 32, 32, 2)
    if tokens == 128:
        return Tile(128, 128 if is_gated else 256, 64, 4, warps=8)
    return Tile(16, 64, 128, 3) if tokens == 16 else Tile(tokens, 64, 64, 4)


def _grouped(
    x: torch.Tensor,
    counts_E: torch.Tensor,
    matrices: Sequence[torch.Tensor],
    activation: Activation | None = None,
    order_C: torch.Tensor | None = None,
    weights_KM: torch.Tensor | None = None,
) -> torch.Tensor:
    """Run a grouped GEMM: multiply each row by its expert's matrix, apply `activation` if any, and return [C, O].

    By default, the rows of `x` and of the result are sorted by expert. With `order_C` alone, `x` has one row per token
    instead, and is gathered in that order. With `weights_KM` too, `x` is sorted by expert, and the result is multiplied
    by the weights and stored in their order.
    """
    first, num_choices = matrices[0], len(x if order_C is None else order_C)
    is_gated = activation is not None and activation.is_gated
    tile, y_CO = _tile(x, num_choices, len(matrices), is_gated), x.new_empty(num_choices, len(first) // (1 + is_gated))
    distances = tuple((matrix.data_ptr() - first.data_ptr()) // first.itemsize for matrix in matrices)
    most_tiles = min(num_choices, num_choices // tile.tokens + len(matrices))
    _grouped_kernel[(triton.cdiv(y_CO.size(1), tile.outputs), most_tiles)](
        x, first, _on_device(distances, x.device), counts_E, order_C, weights_KM, y_CO, len(x), y_CO.size(1),
        x.size(1), *first.stride(), E=len(matrices), BLOCK_E=triton.next_power_of_2(len(matrices)),
        ALIGNMENT=math.gcd(16, *distances), **tile.options(x, activation),
    )  # fmt: skip
    return y_CO


@functools.cache
def _on_device(distances: tuple[int, ...], device: torch.device) -> torch.Tensor:
    """Return `distances`, the memory offsets of the experts' matrices from the first matrix, as a device tensor.

    Each expert has its own parameters, wherever its optimizer has put them. The tensor is cached so that CUDA graphs
    can keep reading it.
    """
    return torch.tensor(distances, device=device)


@triton.jit(do_not_specialize=["num_rows"])
def _grouped_kernel(
    x, first_matrix, distances, counts, order, weights, y, num_rows, size_out, size_in, stride_out, stride_in,
    E: tl.constexpr, BLOCK_E: tl.constexpr, ALIGNMENT: tl.constexpr, TILE_M: tl.constexpr, TILE_O: tl.constexpr,
    TILE_I: tl.constexpr, NAME: tl.constexpr, IS_GATED: tl.constexpr, EARLY: tl.constexpr,
):  # fmt: skip
    let_next_begin(EARLY)
    e, o, number = tl.arange(0, BLOCK_E), tl.program_id(0) * TILE_O + tl.arange(0, TILE_O), tl.program_id(1)
    wait_for_previous(EARLY)
    count = tl.load(counts + e, mask=e < E, other=0).to(tl.int32)
    is_before = tl.cumsum(tl.cdiv(count, TILE_M)) <= number
    expert = tl.sum(is_before.to(tl.int32))
    if expert < E:
        m = (number - tl.sum(tl.cdiv(count, TILE_M) * is_before)) * TILE_M + tl.arange(0, TILE_M)
        is_row = m < tl.load(counts + expert)
        source = (tl.sum(count * is_before) + m).to(tl.int64)
        target = source
        if weights is not None:
            target = tl.load(order + source, mask=is_row, other=0)
        elif order is not None:
            source = (tl.load(order + source, mask=is_row, other=0).to(tl.int32) % num_rows).to(tl.int64)
        matrix = first_matrix + tl.multiple_of(tl.load(distances + expert), ALIGNMENT)
        tile = tile_product(
            x + source * size_in, is_row, matrix, None, o, size_out, size_in, stride_out, stride_in, TILE_I, NAME,
            IS_GATED,
        )  # fmt: skip
        if weights is not None:
            tile *= tl.load(weights + target, mask=is_row).to(tl.float32)[:, None]
        at = y + target[:, None] * size_out + o[None, :]
        tl.store(at, tile.to(y.dtype.element_ty), mask=is_row[:, None] & (o < size_out)[None, :])


def _of_matrices(grad_CO: torch.Tensor, x_CI: torch.Tensor, counts_E: torch.Tensor) -> torch.Tensor:
    """Return the weight gradients [E, O, I] of a grouped GEMM, from output gradients and inputs sorted by expert."""
    size_out, size_in, tile = grad_CO.size(1), x_CI.size(1), 128 if x_CI.itemsize == 2 else 32
    grad_EOI = x_CI.new_empty(len(counts_E), size_out, size_in)
    _of_matrices_kernel[(triton.cdiv(size_in, tile), triton.cdiv(size_out, tile), len(counts_E))](
        grad_CO, x_CI, counts_E, counts_E.cumsum(0), grad_EOI, size_out, size_in, TILE=tile, TILE_C=64, num_warps=8
    )
    return grad_EOI


@triton.jit
def _of_matrices_kernel(grad, x, counts, ends, result, size_out, size_in, TILE: tl.constexpr, TILE_C: tl.constexpr):
    i, o = tl.program_id(0) * TILE + tl.arange(0, TILE), tl.program_id(1) * TILE + tl.arange(0, TILE)
    expert = tl.program_id(2).to(tl.int64)
    count = tl.load(counts + expert).to(tl.int32)
    first, total = tl.load(ends + expert) - count, tl.zeros([TILE, TILE], tl.float32)
    for start in range(0, count, TILE_C):
        c = start + tl.arange(0, TILE_C)[:, None]
        of_output = tl.load(grad + (first + c) * size_out + o, mask=(c < count) & (o < size_out), other=0.0)
        rows = tl.load(x + (first + c) * size_in + i, mask=(c < count) & (i < size_in), other=0.0)
        total = tl.dot(tl.trans(of_output), rows, total, input_precision="ieee")
    at = result + (expert * size_out + o[:, None]) * size_in + i
    tl.store(at, total.to(result.dtype.element_ty), mask=(o[:, None] < size_out) & (i < size_in))
