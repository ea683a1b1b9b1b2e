"""Norms of queries and keys on a whole QKV projection, and their gradient.

They are of each head, as in Qwen3, or of all heads of a token together, as in OLMo 2.

Legend: T tokens, G key/value groups, X heads of a group in the projection (its queries, its key, its value), D channels
per head, Z partial sums.
"""

import functools

import torch

from nemo_aligner.layers.all_heads_norm import AllHeadsNorm, normalize_all_heads
from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.norm import normalize
from nemo_aligner.layers.ops import put_sums_, with_gradient


@with_kernel
def normalize_heads(qkv_TGXD: torch.Tensor, query_norm, key_norm) -> torch.Tensor:
    """The projection [T, G, X, D] with normalized queries and keys, in new memory.

    Args:
        qkv_TGXD: contiguous.
        query_norm, key_norm: an `AllHeadsNorm` each, or a `Norm`, or an object with the attributes of a `Norm`.
    """
    parts = _parts(qkv_TGXD, query_norm, key_norm)
    normed = (_normalize(part, norm.weight, norm.bias, norm) for part, norm in parts)
    return torch.cat([*normed, qkv_TGXD[:, :, -1:]], dim=2)


@with_kernel
def heads_gradient(
    qkv_TGXD: torch.Tensor, grad_TGXD: torch.Tensor, query_norm, key_norm, *of_norms_ZC: torch.Tensor | None
) -> torch.Tensor:
    """Backward of `normalize_heads(qkv_TGXD, ...)`.

    Args:
        grad_TGXD: the gradient of its result, contiguous. May be overwritten.
        of_norms_ZC: outputs, sums for scale and shift of the query norm, then of the key norm, for `ops.ColumnSums`.
    """
    outputs = (of_norms_ZC[:2], of_norms_ZC[2:])
    grads = (grad_TGXD[:, :, :-2], grad_TGXD[:, :, -2:-1])
    parts = _parts(qkv_TGXD, query_norm, key_norm)
    for (part, norm), grad, of_norm_ZC in zip(parts, grads, outputs, strict=True):
        _, gradient = with_gradient(functools.partial(_normalize, norm=norm), part, norm.weight, norm.bias)
        of_part, *of_parameters = gradient(grad)
        grad.copy_(of_part)
        for sums_ZC, of_parameter_C in zip(of_norm_ZC, of_parameters, strict=True):
            put_sums_(sums_ZC, of_parameter_C)
    return grad_TGXD


def _normalize(heads_TGXD: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, norm) -> torch.Tensor:
    if isinstance(norm, AllHeadsNorm):
        return normalize_all_heads(heads_TGXD.flatten(1, 2), weight, norm).view_as(heads_TGXD)
    return normalize(heads_TGXD, weight, bias, norm)


def _parts(qkv_TGXD: torch.Tensor, query_norm, key_norm):
    return (qkv_TGXD[:, :, :-2], query_norm), (qkv_TGXD[:, :, -2:-1], key_norm)
