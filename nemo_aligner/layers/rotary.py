"""Rotary position embedding (arXiv:2104.09864) of a whole QKV projection, and its gradient.

Legend: T tokens, N heads, G key/value groups, Q query heads of a group, N = G * Q, X = Q + 2 heads of a group in the
projection (its queries, its key, its value), D channels per head, A rotated channels, A <= D, P = G * X * D, Z partial
sums.
"""

import torch

from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.ops import put_column_sums_


def angles_of_layer(table: torch.Tensor, options: AttentionOptions, num_channels: int) -> torch.Tensor | None:
    """A layer's angles [..., A] from those of all kinds of layers that a model has, side by side; None without RoPE.

    `num_channels` is A.
    """
    if options.angles is None:
        return None
    if table.size(-1) == num_channels:
        return table
    return table.unflatten(-1, (2, -1, num_channels // 2))[..., options.angles, :].flatten(-2)


@with_kernel
def apply_rotary_(qkv_TGXD: torch.Tensor, angles_TA: torch.Tensor) -> None:
    """Apply RoPE to the queries and the key of every group in place.

    Channel i is rotated with channel i + A/2, by the same angle.

    Args:
        qkv_TGXD: contiguous.
        angles_TA: float32, both halves equal.
    """
    turn_(qkv_TGXD, angles_TA.cos(), angles_TA.sin())


@with_kernel
def qkv_gradient(
    query_TND: torch.Tensor,
    key_TGD: torch.Tensor,
    value_TGD: torch.Tensor,
    angles_TA: torch.Tensor | None,
    of_bias_ZP: torch.Tensor | None = None,
) -> torch.Tensor:
    """The gradient [T, G, X, D] of the QKV projection, from those of rotated queries and keys, and of values.

    `of_bias_ZP` receives its sums over tokens, for `ops.ColumnSums`.
    """
    query_TGQD = query_TND.unflatten(1, (key_TGD.size(1), -1))
    grad_TGXD = torch.cat([query_TGQD, key_TGD.unsqueeze(2), value_TGD.unsqueeze(2)], dim=2)
    if angles_TA is not None:
        turn_(grad_TGXD, angles_TA.cos(), -angles_TA.sin())
    put_column_sums_(of_bias_ZP, grad_TGXD.flatten(1))
    return grad_TGXD


def turn_(qkv_TGXD: torch.Tensor, cos_TA: torch.Tensor, sin_TA: torch.Tensor) -> None:
    """`apply_rotary_` in torch, with the cosine and sine of the angles, of which only the second halves are read."""
    half = cos_TA.size(1) // 2
    cos, sin = (table[:, None, None, half:] for table in (cos_TA, sin_TA))
    first, second = qkv_TGXD[:, :, :-1, : 2 * half].split(half, dim=-1)
    turned = first * cos - second * sin, second * cos + first * sin
    first.copy_(turned[0])
    second.copy_(turned[1])
