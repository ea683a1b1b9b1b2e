"""`layers.products` as a Triton kernel for so few tokens that reading the weight bounds the time.

cuBLAS computes the other matmuls. This kernel runs on any GPU; `hopper/products.py` takes its place where it can.

Legend: M tokens, I inputs, O outputs, Z partial sums.
"""

from typing import Any, NamedTuple

import torch
import triton
import triton.language as tl

from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.kernels import hopper, launch
from nemo_aligner.layers.kernels.launch import early_launch, fetch_into_cache, let_next_begin, wait_for_previous
from nemo_aligner.layers.kernels.ops import activated_outputs

# Bytes of each row of the weight that are prefetched into the L2 cache before the previous kernel has ended.
_BYTES_AHEAD = 512


class Tile(NamedTuple):
    """A matmul program's tile: its tokens and outputs, the inputs that it reads at a time, and its pipeline stages."""

    tokens: int
    outputs: int
    inputs: int
    stages: int
    warps: int = 4

    def options(self, x_MI: torch.Tensor, activation: Activation | None) -> dict[str, Any]:
        """Return the keyword arguments that launch a matmul kernel with this tile's sizes and the activation.

        The number of stages is reduced if shared memory has no room for all of them.
        """
        name, is_gated = (None, False) if activation is None else (activation.name, activation.is_gated)
        stage_bytes = (self.tokens + (1 + is_gated) * self.outputs) * self.inputs * x_MI.itemsize
        return {
            "TILE_M": self.tokens, "TILE_O": self.outputs, "TILE_I": self.inputs, "NAME": name, "IS_GATED": is_gated,
            "num_stages": max(1, min(self.stages, launch.shared_memory(x_MI.device) // stage_bytes)),
            "num_warps": self.warps, **early_launch(x_MI.device),
        }  # fmt: skip


def product(
    x_MI: torch.Tensor, weight_OI: torch.Tensor, bias_O: torch.Tensor | None, activation: Activation | None
) -> torch.Tensor:
    return _product(x_MI, weight_OI, bias_O, activation, may_split=False)


def product_in_parts(x_MI: torch.Tensor, weight_OI: torch.Tensor) -> torch.Tensor:
    """Return `x_MI @ weight_OI.T` as a split-K matmul: partial sums [Z, M, O], or [M, O], or NotImplemented.

    A narrow matrix has too few tiles for all SMs unless its inputs are split, too.
    """
    return _product(x_MI, weight_OI, None, None, may_split=True)


def _product(
    x_MI: torch.Tensor,
    weight_OI: torch.Tensor,
    bias_O: torch.Tensor | None,
    activation: Activation | None,
    may_split: bool,
) -> torch.Tensor:
    is_aligned = all(x.is_contiguous() and x.size(1) % 16 == x.data_ptr() % 16 == 0 for x in (x_MI, weight_OI))
    is_half = x_MI.itemsize == 2 and x_MI.dtype == weight_OI.dtype
    if not (is_half and is_aligned) or (activation and not activation.name):
        return NotImplemented
    if hopper.can_run(x_MI.device):
        from nemo_aligner.layers.kernels.hopper import products

        return products.product(x_MI, weight_OI, bias_O, activation, may_split)
    is_gated = activation is not None and activation.is_gated
    (num_tokens, size_in), size_out = x_MI.shape, len(weight_OI) // (1 + is_gated)
    # the best of those tried on an H200, with the shapes of Llamas of 1.3 and 8 billion parameters
    tile = Tile(max(16, triton.next_power_of_2(num_tokens)), outputs=64, inputs=128, stages=5)
    if num_tokens <= 16 and not is_gated:  # two such programs would fit one SM, and leave others idle
        tile = tile._replace(stages=8) if weight_OI.numel() < 2**24 else tile._replace(inputs=256, stages=4)
    num_tiles, num_sms = triton.cdiv(size_out, tile.outputs), launch.num_multiprocessors(x_MI.device)
    ends_with_few = num_tiles > num_sms and 0 < num_tiles % num_sms < 0.6 * num_sms  # which cannot keep the memory busy
    if num_tokens > 64 or ends_with_few or size_out >= 32_000:  # not tried with vocabularies
        return NotImplemented
    num_parts = max(1, min(4, num_sms // num_tiles)) if may_split else 1
    per_part = triton.cdiv(size_in, num_parts * tile.inputs) * tile.inputs
    num_parts = triton.cdiv(size_in, per_part)
    y_ZMO = x_MI.new_empty(num_parts, num_tokens, size_out, dtype=torch.float32 if may_split else None)
    _product_kernel[(num_tiles, num_parts)](
        x_MI, weight_OI, bias_O, y_ZMO, num_tokens, size_out, size_in, per_part,
        BYTES_AHEAD=min(_BYTES_AHEAD, 2 * size_in), **tile.options(x_MI, activation),
    )  # fmt: skip
    return y_ZMO if may_split else y_ZMO[0]


@triton.jit(do_not_specialize=["num_tokens"])
def _product_kernel(
    x, weight, bias, y, num_tokens, size_out, size_in, per_part, BYTES_AHEAD: tl.constexpr, TILE_M: tl.constexpr,
    TILE_O: tl.constexpr, TILE_I: tl.constexpr, NAME: tl.constexpr, IS_GATED: tl.constexpr, EARLY: tl.constexpr,
):  # fmt: skip
    let_next_begin(EARLY)
    m, o, part = tl.arange(0, TILE_M), tl.program_id(0) * TILE_O + tl.arange(0, TILE_O), tl.program_id(1)
    first = part * per_part
    soon = weight + tl.minimum(o, size_out - 1) * size_in + tl.minimum(first, size_in - BYTES_AHEAD // 2)
    fetch_into_cache(soon, BYTES_AHEAD, EARLY)
    if IS_GATED:
        fetch_into_cache(soon + size_out * size_in, BYTES_AHEAD, EARLY)
    wait_for_previous(EARLY)
    tile = tile_product(
        x + m * size_in + first, m < num_tokens, weight + first, bias, o, size_out,
        tl.minimum(per_part, size_in - first), size_in, 1, TILE_I, NAME, IS_GATED,
    )  # fmt: skip
    at = y + (part * num_tokens + m[:, None]) * size_out + o[None, :]
    tl.store(at, tile.to(y.dtype.element_ty), mask=(m < num_tokens)[:, None] & (o < size_out)[None, :])


@triton.jit
def tile_product(
    rows, is_row, weight, bias, o, size_out, size_in, stride_out, stride_in, TILE_I: tl.constexpr, NAME: tl.constexpr,
    IS_GATED: tl.constexpr,
):  # fmt: skip
    """Return a float32 matmul tile: the outputs `o` of the tokens whose inputs begin at the pointers `rows`.

    The activation NAME is applied, if there is one.
    """
    SWAP: tl.constexpr = rows.shape[0] < 64  # Hopper's matmuls take 64 rows, so with fewer tokens the weight gives them
    gate = tl.zeros([rows.shape[0], o.shape[0]], tl.float32)
    if SWAP:
        gate = tl.zeros([o.shape[0], rows.shape[0]], tl.float32)
    up = tl.zeros_like(gate)
    for start in range(0, size_in, TILE_I):
        i = start + tl.arange(0, TILE_I)
        x = tl.load(rows[:, None] + i[None, :], mask=is_row[:, None] & (i < size_in)[None, :], other=0.0)
        at = weight + o[:, None] * stride_out + i[None, :] * stride_in
        inside = (o < size_out)[:, None] & (i < size_in)[None, :]
        gate = _dot(x, tl.load(at, mask=inside, other=0.0), gate, SWAP)
        if IS_GATED:
            up = _dot(x, tl.load(at + size_out * stride_out, mask=inside, other=0.0), up, SWAP)
    if SWAP:
        gate, up = tl.trans(gate), tl.trans(up)
    return activated_outputs(gate, up, bias, o, size_out, 0, weight.dtype.element_ty, NAME, IS_GATED)


@triton.jit
def _dot(x, w, total, SWAP: tl.constexpr):
    if SWAP:
        total = tl.dot(w, tl.trans(x), total, input_precision="ieee")
    else:
        total = tl.dot(x, tl.trans(w), total, input_precision="ieee")
    return total
