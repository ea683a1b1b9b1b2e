"""`head_norm` as Triton kernels, for RMSNorm: every channel is read and written once."""

import torch
import triton
import triton.language as tl

from nemo_aligner.layers.all_heads_norm import AllHeadsNorm


def normalize_heads(qkv_TGXD: torch.Tensor, query_norm, key_norm) -> torch.Tensor:
    if not _is_plain_rms(query_norm):
        return NotImplemented
    num_tokens, num_groups, num_heads, head_dim = qkv_TGXD.shape
    normed_TGXD = torch.empty_like(qkv_TGXD)
    _normalize_kernel[(num_tokens * num_groups,)](
        qkv_TGXD, query_norm.weight, key_norm.weight, normed_TGXD, query_norm.eps, **_sizes(num_heads, head_dim)
    )
    return normed_TGXD


def heads_gradient(
    qkv_TGXD: torch.Tensor, grad_TGXD: torch.Tensor, query_norm, key_norm, *of_norms_ZD: torch.Tensor | None
) -> torch.Tensor:
    """Overwrites `grad_TGXD`."""
    if not _is_plain_rms(query_norm):
        return NotImplemented
    of_query_scale_ZD, _, of_key_scale_ZD, _ = of_norms_ZD
    num_tokens, num_groups, num_heads, head_dim = qkv_TGXD.shape
    sums = next((part for part in (of_query_scale_ZD, of_key_scale_ZD) if part is not None), None)
    num_programs, stride = (num_tokens * num_groups, 0) if sums is None else (sums.size(0), sums.stride(0))
    _gradient_kernel[(num_programs,)](
        qkv_TGXD, grad_TGXD, query_norm.weight, key_norm.weight, of_query_scale_ZD, of_key_scale_ZD,
        num_tokens * num_groups, stride, query_norm.eps, **_sizes(num_heads, head_dim),
    )  # fmt: skip
    return grad_TGXD


def _is_plain_rms(norm) -> bool:
    return not isinstance(norm, AllHeadsNorm) and norm.is_rms and not norm.zero_centered


def _sizes(num_heads: int, head_dim: int) -> dict[str, int]:
    block_x, block_d = triton.next_power_of_2(num_heads), triton.next_power_of_2(head_dim)
    return {
        "X": num_heads, "D": head_dim, "BLOCK_X": block_x, "BLOCK_D": block_d,
        "num_warps": min(8, max(1, block_x * block_d // 512)),
    }  # fmt: skip


@triton.jit
def _unit(heads, eps, D: tl.constexpr):
    """Heads before their scale, and the factors they were multiplied by."""
    factor = tl.rsqrt(tl.sum(heads * heads, axis=1) / D + eps)[:, None]
    return heads * factor, factor


@triton.jit
def _scales(query_weight, key_weight, x, d, X: tl.constexpr, D: tl.constexpr):
    of_query = tl.load(query_weight + d, mask=d < D, other=0.0).to(tl.float32)
    of_key = tl.load(key_weight + d, mask=d < D, other=0.0).to(tl.float32)
    return tl.where(x < X - 2, of_query, of_key)


@triton.jit
def _normalize_kernel(
    qkv, query_weight, key_weight, normed, eps,
    X: tl.constexpr, D: tl.constexpr, BLOCK_X: tl.constexpr, BLOCK_D: tl.constexpr,
):  # fmt: skip
    x, d = tl.arange(0, BLOCK_X)[:, None], tl.arange(0, BLOCK_D)[None, :]
    at, inside = tl.program_id(0).to(tl.int64) * X * D + x * D + d, (x < X) & (d < D)
    heads = tl.load(qkv + at, mask=inside, other=0.0).to(tl.float32)
    unit, _ = _unit(heads, eps, D)
    scaled = unit * _scales(query_weight, key_weight, x, d, X, D)
    tl.store(normed + at, tl.where(x < X - 1, scaled, heads).to(normed.dtype.element_ty), mask=inside)


@triton.jit(do_not_specialize=["num_places"])
def _gradient_kernel(
    qkv, grad, query_weight, key_weight, of_query_scale, of_key_scale, num_places, stride, eps,
    X: tl.constexpr, D: tl.constexpr, BLOCK_X: tl.constexpr, BLOCK_D: tl.constexpr,
):  # fmt: skip
    x, d = tl.arange(0, BLOCK_X)[:, None], tl.arange(0, BLOCK_D)[None, :]
    inside = (x < X) & (d < D)
    scale = _scales(query_weight, key_weight, x, d, X, D)
    of_queries, of_keys = tl.zeros([BLOCK_D], tl.float32), tl.zeros([BLOCK_D], tl.float32)
    for place in range(tl.program_id(0), num_places, tl.num_programs(0)):
        at = tl.cast(place, tl.int64) * X * D + x * D + d
        unit, factor = _unit(tl.load(qkv + at, mask=inside, other=0.0).to(tl.float32), eps, D)
        of_output = tl.load(grad + at, mask=inside, other=0.0).to(tl.float32)
        # a norm is invariant to scaling a head: project out this direction
        of_unit = of_output * scale
        of_heads = (of_unit - unit * (tl.sum(of_unit * unit, axis=1) / D)[:, None]) * factor
        tl.store(grad + at, tl.where(x < X - 1, of_heads, of_output).to(grad.dtype.element_ty), mask=inside)
        of_queries += tl.sum(tl.where(x < X - 2, of_output * unit, 0.0), axis=0)
        of_keys += tl.sum(tl.where(x == X - 2, of_output * unit, 0.0), axis=0)

    out = tl.program_id(0) * stride + tl.arange(0, BLOCK_D)
    if of_query_scale is not None:
        tl.store(of_query_scale + out, of_queries, mask=tl.arange(0, BLOCK_D) < D)
    if of_key_scale is not None:
        tl.store(of_key_scale + out, of_keys, mask=tl.arange(0, BLOCK_D) < D)
