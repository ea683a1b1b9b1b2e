"""Prepares the QKV projection for attention: query and key norms, RoPE (arXiv:2104.09864), writes to the KV cache.

The norms are of each head, as in Qwen3, or of all heads of a token together, as in OLMo 2.

Legend: T tokens, G key/value groups, X heads of a group (its queries, its key, its value), D channels per head, A pairs
of them that are rotated, P pages of S positions, Z partial sums of C columns.
"""

import functools
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch

from nemo_aligner.layers.all_heads_norm import AllHeadsNorm, normalize_all_heads
from nemo_aligner.layers.attend import level
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.norm import NormWeights, normalize
from nemo_aligner.layers.ops import put_column_sums_, with_gradient

_QUERIES, _KEYS = slice(None, -2), slice(-2, -1)


@dataclass(frozen=True)
class Heads:
    """The heads of an attention layer on this tensor-parallel rank.

    Attributes:
        heads: (G, X, D), the shape of a token's QKV projection.
        query_norm, key_norm: of single heads, or of all heads together; None without. A layer that `reads` its keys has
            no norm for them, and its own keys and values are placeholders.
        reads, provides: the `kv_key` of the keys and values that it takes from an earlier layer or gives later ones.
        carried: in training, the keys and values that it reads, [T, G, 2, D].
    """

    attention: AttentionOptions
    heads: tuple[int, int, int]
    query_norm: NormWeights | AllHeadsNorm | None = None
    key_norm: NormWeights | AllHeadsNorm | None = None
    reads: str | None = None
    provides: str | None = None
    carried: torch.Tensor | None = None


def kv_key(layer: int) -> str:
    """Return the key for a layer's keys and values in the dict of tensors that is passed from layer to layer."""
    return f"keys and values of layer {layer}"


class CachePlaces(NamedTuple):
    """A layer's KV cache, with each token's page in that cache and its position in its row, both int64."""

    keys_PGSD: torch.Tensor
    values_PGSD: torch.Tensor
    page_T: torch.Tensor
    position_T: torch.Tensor


def angles_of_layer(table: torch.Tensor | None, options: AttentionOptions, num_channels: int) -> torch.Tensor | None:
    """Return a layer's RoPE angles [..., A]; None if the layer has no RoPE.

    `table` has up to two sets of angles side by side, and `options.angles` is the index of this layer's set. The first
    set rotates `num_channels` channels.
    """
    if table is None or options.angles is None:
        return None
    return table.tensor_split([-(-num_channels // 2)], dim=-1)[options.angles]


def cos_and_sin(angles_TA: torch.Tensor) -> torch.Tensor:
    """Return the cosines and the sines of the angles, stacked as [T, 2, A]."""
    return torch.stack([angles_TA.cos(), angles_TA.sin()], dim=1)


@with_kernel
def prepare_heads(
    qkv_TGXD: torch.Tensor, layer: Heads, rope_T2A: torch.Tensor | None, cache: CachePlaces | None = None
) -> torch.Tensor:
    """Apply the query and key norms and RoPE, and return the heads [T, G, X, D] for attention.

    Given a `cache`, also write the keys and values to it. Without norms, `qkv_TGXD` is changed in place. Channel i is
    rotated with channel i + A.
    """
    if layer.query_norm:
        norms = (_QUERIES, layer.query_norm), (_KEYS, layer.key_norm or layer.query_norm)
        normed = (_normalize(norm, qkv_TGXD[:, :, part], norm.weight, norm.bias) for part, norm in norms)
        return prepare_heads(torch.cat([*normed, qkv_TGXD[:, :, -1:]], dim=2), _without_norms(layer), rope_T2A, cache)
    if rope_T2A is not None:
        cos, sin = rope_T2A[:, :, None, None].unbind(1)
        first, second = qkv_TGXD[:, :, :-1, : 2 * cos.size(3)].chunk(2, dim=-1)
        first[:], second[:] = first * cos - second * sin, second * cos + first * sin
    if layer.attention.level is not None:
        qkv_TGXD[:, :, _QUERIES] = level(qkv_TGXD[:, :, _QUERIES], layer.attention)
    if cache is not None:
        at = cache.page_T, slice(None), cache.position_T % cache.keys_PGSD.size(2)
        cache.keys_PGSD[at], cache.values_PGSD[at] = qkv_TGXD[:, :, -2], qkv_TGXD[:, :, -1]
    return qkv_TGXD


@with_kernel
def heads_gradient_(
    grad_TGXD: torch.Tensor, qkv_TGXD: torch.Tensor, layer: Heads, rope_T2A: torch.Tensor | None,
    of_bias_ZC: torch.Tensor | None, *of_norms_ZC: torch.Tensor | None,
) -> None:  # fmt: skip
    """Backpropagate through RoPE and the query and key norms, overwriting `grad_TGXD` with the projection's gradient.

    This is the backward pass of `prepare_heads`. It also fills buffers of `ColumnSums`: `of_bias_ZC` for the
    projection's bias, and `of_norms_ZC` for the scale and the shift of the query norm and then of the key norm.
    """
    inverse_T2A = None if rope_T2A is None else torch.stack([rope_T2A[:, 0], -rope_T2A[:, 1]], dim=1)
    prepare_heads(grad_TGXD, _without_norms(layer), inverse_T2A)
    for part, norm, sums in ((_QUERIES, layer.query_norm, of_norms_ZC[:2]), (_KEYS, layer.key_norm, of_norms_ZC[2:])):
        if norm is not None:
            inputs = qkv_TGXD[:, :, part], norm.weight, norm.bias
            _, gradient = with_gradient(functools.partial(_normalize, norm), *inputs)
            grad_TGXD[:, :, part], *of_parameters = gradient(grad_TGXD[:, :, part])
            for sums_ZC, of_parameter_C in zip(sums, of_parameters, strict=True):
                put_column_sums_(sums_ZC, of_parameter_C)
    put_column_sums_(of_bias_ZC, grad_TGXD)


def _without_norms(layer: Heads) -> Heads:
    """Return the layer without its query and key norms. The kernels lack some norms, but can do the rest."""
    return replace(layer, query_norm=None, key_norm=None)


def _normalize(norm, heads_TGXD: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
    if isinstance(norm, AllHeadsNorm):
        return normalize_all_heads(heads_TGXD.flatten(1, 2), weight, norm).view_as(heads_TGXD)
    return normalize(heads_TGXD, weight, bias, norm)
