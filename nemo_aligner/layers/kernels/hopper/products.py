"""The matmuls of `layers.products` as a Hopper kernel, for the few tokens of a decode step.

Legend: M tokens, I inputs, O outputs, Z partial sums.
"""

import math

import torch
import triton
from triton.experimental import gluon
from triton.experimental.gluon import language as gl
from triton.experimental.gluon.language.nvidia.hopper import mbarrier, warpgroup_mma, warpgroup_mma_wait

from nemo_aligner.compat.torch.gluon import async_load, barrier
from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.kernels import launch
from nemo_aligner.layers.kernels.hopper.rings import accumulator, filled_stage, in_blocks, stage_barriers
from nemo_aligner.layers.kernels.launch import let_next_begin, wait_for_previous
from nemo_aligner.layers.kernels.ops import activated_outputs

_TILE_O = 64
_KIB_OF_SM = 228  # of shared memory, of which a program needs up to 2 beside its rings


def product(
    x_MI: torch.Tensor, weight_OI: torch.Tensor, bias_O: torch.Tensor | None, activation: Activation | None,
    may_split: bool,
) -> torch.Tensor:  # fmt: skip
    """Return `x_MI @ weight_OI.T + bias_O` after the activation, if any; NotImplemented where cuBLAS is as fast.

    The result is [M, O]. With `may_split`, it may instead be split-K partial sums, float32 [Z, M, O]. The tile sizes
    are the best of those tried on an H200, between the other kernels of a layer.
    """
    num_halves = 1 + (activation is not None and activation.is_gated)
    (num_tokens, size_in), size_out = x_MI.shape, len(weight_OI) // num_halves
    num_tiles, num_sms = triton.cdiv(size_out, _TILE_O), launch.num_multiprocessors(x_MI.device)
    num_parts = _num_parts(num_tokens, num_tiles, num_sms) if may_split else 1
    per_sm = num_tiles * num_parts / num_sms
    if not 0 < num_tokens <= (192 if 0.7 < per_sm <= 1 and num_halves == 1 else 128):
        return NotImplemented
    pieces = _pieces(num_tokens)
    column_bytes = (sum(pieces) + num_halves * _TILE_O) * x_MI.itemsize
    if (ring := _ring(column_bytes, at_once=math.ceil(per_sm) if per_sm <= 3 else 2)) is None:
        return NotImplemented
    num_stages, tile_i = ring
    num_steps = triton.cdiv(size_in, num_parts * tile_i)
    num_parts = triton.cdiv(size_in, num_steps * tile_i)
    y_ZMO = x_MI.new_empty(num_parts, num_tokens, size_out, dtype=torch.float32 if num_parts > 1 else None)
    blocks = [*(in_blocks(x_MI, piece, tile_i) for piece in pieces), None]
    _product_kernel[(num_tiles, num_parts)](
        *blocks[:2], in_blocks(weight_OI, _TILE_O, tile_i), bias_O, y_ZMO, num_tokens, size_out, num_steps,
        STAGES=num_stages, STAGE_BYTES=column_bytes * tile_i, LAG=int(num_tokens > 32 and num_stages > 2),
        NAME=activation and activation.name, HALVES=num_halves, BEFORE_NORM=may_split, launch_pdl=True,
    )  # fmt: skip
    return y_ZMO.squeeze(0)


def _num_parts(num_tokens: int, num_tiles: int, num_sms: int) -> int:
    """Return the number of split-K parts with which nearly every SM gets one program, or two."""
    if num_tokens <= 32 and num_sms / 2 < num_tiles <= num_sms * 2 / 3:
        return 3
    return max(1, min(4, num_sms // num_tiles))


def _pieces(num_tokens: int) -> tuple[int, ...]:
    """Return one or two block sizes whose sum is at least `num_tokens`. Each is a power of two, as blocks must be."""
    whole = max(8, triton.next_power_of_2(num_tokens))
    rest = max(16, triton.next_power_of_2(max(1, num_tokens - whole // 2)))
    return (whole // 2, rest) if rest < whole // 2 else (whole,)


def _ring(column_bytes: int, at_once: int) -> tuple[int, int] | None:
    """Size a matmul's ring buffer in shared memory, given that `at_once` programs share an SM.

    Return the number of pipeline stages and the input columns per stage, or None if too few stages fit. More columns
    per stage are preferred, because long pieces of a weight's rows are read faster.
    """
    for tile_i in (256, 128, 64):
        num_stages = (_KIB_OF_SM // at_once - 2) * 1024 // (column_bytes * tile_i)
        if num_stages >= {1: 4, 2: 2, 3: 3}[at_once]:
            return num_stages, tile_i
    return None


@gluon.jit(do_not_specialize=["num_tokens", "num_steps"])
def _product_kernel(
    x, rest_of_x, weight, bias, y, num_tokens, size_out, num_steps, STAGES: gl.constexpr, STAGE_BYTES: gl.constexpr,
    LAG: gl.constexpr, NAME: gl.constexpr, HALVES: gl.constexpr, BEFORE_NORM: gl.constexpr,
):  # fmt: skip
    """Compute one tile of a matmul's outputs for all tokens, over one split-K part of the inputs.

    There is an accumulator for each block of tokens and each half of a gated weight. The tensor cores may be LAG steps
    behind, and the shared-memory stages of those steps cannot be refilled meanwhile.
    """
    let_next_begin(not BEFORE_NORM)  # a norm that begins early costs a layer up to 3 us
    TILE_O: gl.constexpr = weight.block_shape[0]
    o, first = gl.program_id(0) * TILE_O, gl.program_id(1) * num_steps
    pieces, halves, sums = (_operand(x, gl.to_tensor(0), STAGES),), (), ()
    if rest_of_x is not None:
        pieces += (_operand(rest_of_x, gl.to_tensor(x.block_shape[0]), STAGES),)  # type: ignore[assignment]
    for half in gl.static_range(HALVES):
        halves += (_operand(weight, o + half * size_out, STAGES),)  # type: ignore[assignment]
    for k in gl.static_range(len(pieces) * HALVES):
        sums += (accumulator(TILE_O, pieces[k // HALVES][0].shape[1]),)  # type: ignore[assignment]
    ready = stage_barriers(STAGES)
    for step in range(gl.minimum(STAGES, num_steps)):
        mbarrier.expect(ready.index(step), STAGE_BYTES)
        _fetch(halves, ready, first, step, True)
    wait_for_previous(True)
    for step in range(gl.minimum(STAGES, num_steps)):
        _fetch(pieces, ready, first, step, True)

    for step in range(gl.maximum(num_steps, 1)):  # in a loop that might be empty, ptxas waits for each instruction
        stage, begun, later = filled_stage(ready, step), (), step + STAGES - LAG
        for k in gl.static_range(len(sums)):
            left = halves[k % HALVES][0].index(stage)  # type: ignore[var-annotated]
            right = pieces[k // HALVES][0].index(stage).permute((1, 0))
            begun += (warpgroup_mma(left, right, sums[k], is_async=True),)
        sums, is_wanted = _wait_for_sums(begun, LAG), (step >= LAG) & (later < num_steps)
        mbarrier.expect(ready.index(later % STAGES), STAGE_BYTES, is_wanted)
        _fetch(halves + pieces, ready, first, later, is_wanted)
    sums = _wait_for_sums(sums, 0)

    for each in gl.static_range(STAGES):  # their memory gets another use
        mbarrier.invalidate(ready.index(each))
    y += gl.program_id(1) * num_tokens * size_out
    for k in gl.static_range(len(pieces)):
        gate, up = sums[k * HALVES], sums[k * HALVES + HALVES - 1]
        outputs = o + gl.arange(0, TILE_O, gl.SliceLayout(1, gate.type.layout))
        tile = activated_outputs(gate, up, bias, outputs, size_out, 1, x.dtype, NAME, HALVES == 2)
        _store(y, tile.to(y.dtype.element_ty), pieces[k][2], o, num_tokens, size_out)


@gluon.jit
def _operand(matrix, first_row, STAGES: gl.constexpr):
    """Allocate a shared-memory ring buffer for blocks of a matrix, and return `(buffer, matrix, first_row)`."""
    shape: gl.constexpr = [STAGES, matrix.block_shape[0], matrix.block_shape[1]]
    return gl.allocate_shared_memory(matrix.dtype, shape, matrix.layout), matrix, first_row


@gluon.jit
def _fetch(operands, ready, first, step, is_wanted):
    stage = step % ready.shape[0]
    for k in gl.static_range(len(operands)):
        ring, matrix, row = operands[k]
        async_load(matrix, [row, (first + step) * ring.shape[2]], ready.index(stage), ring.index(stage), is_wanted)


@gluon.jit
def _wait_for_sums(sums, LAG: gl.constexpr):
    """Wait until all warps have finished the matmuls of all steps but the last LAG, and return the accumulators."""
    ended = warpgroup_mma_wait(LAG * len(sums), sums)
    barrier()
    return (ended,) if len(sums) == 1 else ended


@gluon.jit
def _store(y, tile, m, o, num_tokens, size_out):
    """Store a tile [outputs, tokens] in `y`, beginning at token `m` and output `o`.

    With many tokens, a pass through shared memory pays off: each thread then writes 16 contiguous bytes.
    """
    WIDE: gl.constexpr = gl.BlockedLayout([128 // tile.dtype.primitive_bitwidth, 1], [8, 4], [1, 4], [0, 1])
    LAYOUT: gl.constexpr = WIDE if tile.shape[1] > 16 else tile.type.layout
    o += gl.arange(0, tile.shape[0], gl.SliceLayout(1, LAYOUT))[:, None]
    m += gl.arange(0, tile.shape[1], gl.SliceLayout(0, LAYOUT))[None, :]
    gl.store(y + m * size_out + o, gl.convert_layout(tile, LAYOUT), (m < num_tokens) & (o < size_out))
