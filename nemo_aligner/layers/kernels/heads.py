"""`layers.heads` as Triton kernels: one launch each, every channel is read and written once.

A program has all queries of a token, or its keys, or its values, as pairs of channels: [heads, D / 2, 2]. Channels that
are not rotated are paired, too, with an angle of 0.
"""

from typing import Any

import torch
import triton
import triton.language as tl

from nemo_aligner.layers.all_heads_norm import AllHeadsNorm
from nemo_aligner.layers.heads import CachePlaces, Heads
from nemo_aligner.layers.kernels.launch import early_launch, let_next_begin, wait_for_previous
from nemo_aligner.layers.kernels.ops import programs_for_sums


def prepare_heads(
    qkv_TGXD: torch.Tensor, layer: Heads, rope_T2A: torch.Tensor | None, cache: CachePlaces | None = None
) -> torch.Tensor:
    heads_TGXD = qkv_TGXD if layer.query_norm is None else torch.empty_like(qkv_TGXD)
    num_kinds = 2 + (cache is not None or heads_TGXD is not qkv_TGXD)
    options = _options(layer, rope_T2A)
    if options is None or (num_kinds == 2 and rope_T2A is None):
        return NotImplemented
    _heads_kernel[(len(qkv_TGXD), num_kinds)](
        qkv_TGXD, heads_TGXD, *(cache or [None] * 4), cache and cache.keys_PGSD.size(2), **options,
        **early_launch(qkv_TGXD.device),
    )  # fmt: skip
    return heads_TGXD


def heads_gradient_(
    grad_TGXD: torch.Tensor, qkv_TGXD: torch.Tensor, layer: Heads, rope_T2A: torch.Tensor | None,
    of_bias_ZC: torch.Tensor | None, *of_norms_ZC: torch.Tensor | None,
) -> Any:  # fmt: skip
    if (options := _options(layer, rope_T2A)) is None:
        return NotImplemented
    sums = of_bias_ZC, *of_norms_ZC[::2]
    num_programs, stride = programs_for_sums(len(grad_TGXD), *sums)
    grid = num_programs, 2 + (of_bias_ZC is not None)
    _gradient_kernel[grid](grad_TGXD, qkv_TGXD, *sums, len(grad_TGXD), stride, **options)


def _options(layer: Heads, rope_T2A: torch.Tensor | None) -> dict[str, Any] | None:
    """Return the keyword arguments of the QK-norm and RoPE kernels for a layer; None if they do not support it.

    They do not support a LayerNorm, a norm over heads that are split across ranks, or an odd number of channels.
    """
    (num_groups, num_heads, head_dim), norm = layer.heads, layer.query_norm
    is_of_all = isinstance(norm, AllHeadsNorm)
    if head_dim % 2 or (norm and not norm.is_rms) or (isinstance(norm, AllHeadsNorm) and norm.is_split):
        return None
    block_n, block_c = triton.next_power_of_2(num_groups * (num_heads - 2)), triton.next_power_of_2(head_dim // 2)
    return {
        "rope": rope_T2A, "rope_stride": 0 if rope_T2A is None else rope_T2A.stride(1),
        "query_weight": norm and norm.weight, "key_weight": norm and (layer.key_norm or norm).weight,
        "eps": norm and norm.eps, "ZERO_CENTERED": norm and norm.zero_centered, "OF_ALL": is_of_all,
        "LEVEL": (layer.attention.level or (0, 1.0))[1], "A": 0 if rope_T2A is None else rope_T2A.size(2),
        "G": num_groups, "Q": num_heads - 2, "D": head_dim, "BLOCK_N": block_n, "BLOCK_C": block_c,
        "num_warps": min(16, max(1, block_n * block_c // 512)),
    }  # fmt: skip


@triton.jit
def _heads_kernel(
    qkv, heads, keys, values, pages, positions, S: tl.constexpr, rope, rope_stride, query_weight, key_weight, eps,
    ZERO_CENTERED: tl.constexpr, OF_ALL: tl.constexpr, LEVEL: tl.constexpr, A: tl.constexpr, G: tl.constexpr,
    Q: tl.constexpr, D: tl.constexpr, BLOCK_N: tl.constexpr, BLOCK_C: tl.constexpr, EARLY: tl.constexpr,
):  # fmt: skip
    let_next_begin(EARLY)
    token, kind = tl.program_id(0).to(tl.int64), tl.program_id(1)
    n, c, gap, head, num_heads, inside = _places(G, Q, D, A, BLOCK_N, BLOCK_C)
    if query_weight is not None:
        weight = query_weight if kind == 0 else key_weight
        scale = _load(weight + n * D * OF_ALL + c, gap, inside) + ZERO_CENTERED * 1.0
    if keys is not None:
        cached = ((tl.load(pages + token) * G + n) * S + tl.load(positions + token) % S) * D + c
    wait_for_previous(EARLY)
    cos, sin = _rotation(rope, rope_stride, token, A, LEVEL, BLOCK_C)
    at = token * G * (Q + 2) * D + head
    x = _load(qkv + at, gap, inside)
    if kind < 2:
        if query_weight is not None:
            x *= tl.rsqrt(_mean(x * x, num_heads, D, OF_ALL) + eps) * scale
        x = _turned(x, cos, sin)
    _store(heads + at, gap, inside, x)
    if keys is not None:
        _store((keys if kind == 1 else values) + cached, gap, inside & (kind > 0), x)


@triton.jit(do_not_specialize=["num_tokens"])
def _gradient_kernel(
    grad, qkv, of_bias, of_query_scale, of_key_scale, num_tokens, stride, rope, rope_stride, query_weight,
    key_weight, eps, ZERO_CENTERED: tl.constexpr, OF_ALL: tl.constexpr, LEVEL: tl.constexpr, A: tl.constexpr,
    G: tl.constexpr, Q: tl.constexpr, D: tl.constexpr, BLOCK_N: tl.constexpr, BLOCK_C: tl.constexpr,
):  # fmt: skip
    part, kind = tl.program_id(0), tl.program_id(1)
    n, c, gap, head, num_heads, inside = _places(G, Q, D, A, BLOCK_N, BLOCK_C)
    if query_weight is not None:
        weight = query_weight if kind == 0 else key_weight
        scale = _load(weight + n * D * OF_ALL + c, gap, inside) + ZERO_CENTERED * 1.0
    bias_sum, scale_sum = tl.zeros([BLOCK_N, BLOCK_C, 2], tl.float32), tl.zeros([BLOCK_N, BLOCK_C, 2], tl.float32)
    for token in range(part, num_tokens, tl.num_programs(0)):
        at = tl.cast(token, tl.int64) * G * (Q + 2) * D + head
        of_x = _load(grad + at, gap, inside)
        if kind < 2:
            cos, sin = _rotation(rope, rope_stride, token, A, LEVEL, BLOCK_C)
            of_x = _turned(of_x, cos, -sin)
            if query_weight is not None:
                x = _load(qkv + at, gap, inside)
                factor = tl.where(inside[:, :, None], tl.rsqrt(_mean(x * x, num_heads, D, OF_ALL) + eps), 0.0)
                unit, of_unit = x * factor, of_x * scale
                scale_sum += of_x * unit
                # a norm is invariant to scaling its input: project out this direction
                of_x = (of_unit - unit * _mean(of_unit * unit, num_heads, D, OF_ALL)) * factor
            _store(grad + at, gap, inside, of_x)
        bias_sum += of_x
    if of_bias is not None:
        _store(of_bias + part * stride + head, gap, inside, bias_sum)
    if not OF_ALL:
        scale_sum, inside = tl.sum(scale_sum, axis=0, keep_dims=True), inside & (n == 0)
    if of_query_scale is not None:
        _store(of_query_scale + part * stride + n * D + c, gap, inside & (kind == 0), scale_sum)
    if of_key_scale is not None:
        _store(of_key_scale + part * stride + n * D + c, gap, inside & (kind == 1), scale_sum)


@triton.jit
def _places(G, Q, D: tl.constexpr, A: tl.constexpr, BLOCK_N: tl.constexpr, BLOCK_C: tl.constexpr):
    """Return the indices of the heads and channel pairs that this program processes.

    They are the head indices, each pair's first channel, the gap to its second channel, the pair's offset within a
    token, the number of heads, and the mask of valid pairs.
    """
    kind, n, c = tl.program_id(1), tl.arange(0, BLOCK_N)[:, None], tl.arange(0, BLOCK_C)[None, :]
    head, num_heads = tl.where(kind == 0, n + n // Q * 2, n * (Q + 2) + Q - 1 + kind), tl.where(kind == 0, G * Q, G)
    first, gap = c + tl.where(c < A, 0, A), tl.where(c < A, A, D // 2 - A)
    return n, first, gap, head * D + first, num_heads, (n < num_heads) & (c < D // 2)


@triton.jit
def _load(heads, gap, inside):
    return tl.join(tl.load(heads, inside, 0.0), tl.load(heads + gap, inside, 0.0)).to(tl.float32)


@triton.jit
def _store(heads, gap, inside, x):
    first, second = tl.split(x)
    tl.store(heads, first, inside)
    tl.store(heads + gap, second, inside)


@triton.jit
def _rotation(rope, stride, token, A: tl.constexpr, LEVEL: tl.constexpr, BLOCK_C: tl.constexpr):
    c, cos, sin = tl.arange(0, BLOCK_C)[None, :], 1.0, 0.0
    if A > 0:
        at = rope + 2 * token * stride + c
        cos, sin = tl.load(at, c < A, tl.where(tl.program_id(1) == 0, LEVEL, 1.0)), tl.load(at + stride, c < A, 0.0)
    return cos, sin


@triton.jit
def _turned(x, cos, sin):
    first, second = tl.split(x)
    return tl.join(first * cos - second * sin, second * cos + first * sin)


@triton.jit
def _mean(x, num_heads, D: tl.constexpr, OF_ALL: tl.constexpr):
    mean = tl.sum(tl.sum(x, axis=2), axis=1) / D
    return tl.sum(mean) / num_heads if OF_ALL else mean[:, None, None]
