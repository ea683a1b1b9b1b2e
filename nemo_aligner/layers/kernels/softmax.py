"""Helpers for kernels with a softmax: the soft cap, and attention scores in units of log 2, block by block."""

from typing import Any

import torch
import triton
import triton.language as tl

from nemo_aligner.layers.config import AttentionOptions

# Stands for minus infinity where the difference of two must be 0.
LOWEST = tl.constexpr(-1e30)
LOG2_E = tl.constexpr(1.4426950408889634)


def score_options(heads: torch.Tensor, options: AttentionOptions) -> dict[str, Any]:
    block = max(16, triton.next_power_of_2(heads.size(-1)))
    return {"D": heads.size(-1), "BLOCK_D": block, "SCALE": options.scale_for(heads), "SOFTCAP": options.softcap}


@triton.jit
def scores_and_slopes(rows, columns, SCALE: tl.constexpr, SOFTCAP: tl.constexpr):
    """Return the scaled and soft-capped attention scores, in units of log 2, and the soft cap's derivative.

    `rows` and `columns` are queries and keys, in either order.
    """
    return capped(tl.dot(rows, tl.trans(columns), input_precision="ieee"), SCALE, SOFTCAP, LOG2_E)


@triton.jit
def capped(x, SCALE: tl.constexpr, SOFTCAP: tl.constexpr, FACTOR: tl.constexpr):
    """Return `softcapped(x * SCALE, SOFTCAP) * FACTOR`, and the soft cap's derivative."""
    y, slope = x * (SCALE * FACTOR), 1.0
    if SOFTCAP is not None:
        tanh = 1 - 2 / (1 + tl.exp2(x * (2 * SCALE * LOG2_E / SOFTCAP)))  # Triton has none for all devices
        y, slope = tanh * (SOFTCAP * FACTOR), 1 - tanh * tanh
    return y, slope


@triton.jit
def add_block(highest, total, mixed, score, value):
    """Update an online softmax with one more block of scores and values.

    Return each query's highest score and, relative to that score, its sums of weights and of weighted values.
    """
    new_highest = tl.maximum(highest, tl.max(score, axis=1))
    fade, weight = tl.exp2(highest - new_highest), tl.exp2(score - new_highest[:, None])
    mixed = tl.dot(weight.to(value.dtype), value, mixed * fade[:, None], input_precision="ieee")
    return new_highest, total * fade + tl.sum(weight, axis=1), mixed
