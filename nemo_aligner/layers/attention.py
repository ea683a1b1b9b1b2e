"""The attention mixer: QKV projection, attention as the context provides it, output projection.

Legend: T tokens, H hidden size, G key/value groups, X heads of a group (its Q queries, its key, its value), D channels
per head, C channels of all query heads, P columns of the QKV projection.
"""

import functools
from dataclasses import dataclass

import torch

from nemo_aligner.layers.gradients import Gradients, vectors_of
from nemo_aligner.layers.heads import Heads
from nemo_aligner.layers.linear import Linear, LinearBackward
from nemo_aligner.layers.norm import normalize_without_weight
from nemo_aligner.layers.ops import Gradient, put_column_sums_, with_gradient
from nemo_aligner.layers.sublayer import Backward, Context, InputGradient, KVSpec, Mixer


@dataclass(frozen=True, kw_only=True)
class Attention(Heads, Mixer):
    """The mixer of a self-attention layer: its QKV projection, its heads and its output projection.

    `cache_index` is the layer's index among its pipeline stage's layers with the same `KVSpec`, or the index of the
    layer whose keys and values it `reads`.

    `AttentionLayer` describes the QKV projection, whose groups have `num_kv` heads of keys and values, and gates if it
    `has_gate`. `value_eps` is the epsilon of the values' norm, or None if there is no such norm.
    """

    qkv: Linear
    proj: Linear
    has_gate: bool = False
    num_kv: int = 2
    value_eps: float | None = None
    cache_index: int = 0

    @property
    def cache(self) -> KVSpec | None:
        return KVSpec.of(self) if self.reads is None else None

    @property
    def output_bias(self) -> torch.Tensor | None:
        return self.proj.bias

    @property
    def vectors(self) -> list[torch.Tensor | None]:
        return [self.qkv.bias, *vectors_of(self.query_norm, self.key_norm)]

    def forward(self, x_TH: torch.Tensor, context: Context) -> tuple[torch.Tensor, Backward | None]:
        projected, qkv_low = self.qkv.forward(x_TH)
        qkv_TGXD, gate_TGQD = self._split(projected)
        of_values = self._normalize_values_(qkv_TGXD, context.trains)
        attended_TC, of_attention = context.attend(qkv_TGXD, self, self.cache_index)
        output, proj_low = self.proj.forward(_gated(attended_TC, gate_TGQD))
        if of_attention is None:
            return output, None

        def backward(grad_TH: torch.Tensor, gradients: Gradients) -> InputGradient:
            of_proj, gated_TC = LinearBackward(self.proj, proj_low, grad_TH, gradients), _gated(attended_TC, gate_TGQD)
            of_proj.add_weight_gradients(gated_TC)
            grad_TC, of_bias = of_proj.input_gradient(), gradients.sums(self.qkv.bias)
            if gate_TGQD is None and of_values is None and self.num_kv == 2:
                grad_TP = of_attention(grad_TC, gradients, of_bias).flatten(1)
            else:
                grad_TGP = self._own_gradient(of_attention(_gated(grad_TC, gate_TGQD), gradients, None), of_values)
                if gate_TGQD is not None:
                    of_log_gate = (grad_TC * gated_TC).view(*gate_TGQD.shape[:3], -1).sum_to_size(gate_TGQD.shape)
                    grad_TGP = torch.cat([grad_TGP, (of_log_gate * (1 - gate_TGQD)).flatten(2)], dim=2)
                put_column_sums_(of_bias, grad_TP := grad_TGP.flatten(1))
            of_qkv = LinearBackward(self.qkv, qkv_low, grad_TP, gradients)
            return InputGradient(of_qkv.input_gradient(), of_qkv.add_weight_gradients)

        return output, backward

    def _split(self, projected_TP: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Split the QKV projection into heads [T, G, X, D] and sigmoid output gates [T, G, Q, D or 1].

        The gates are None if the layer has none. A key or value head that the projection lacks is filled with a copy of
        the group's last head.
        """
        num_groups, num_heads, head_dim = self.heads
        if self.num_kv == 2 and not self.has_gate:
            return projected_TP.view(-1, *self.heads), None
        num_own = num_heads - 2 + self.num_kv
        own, gate = projected_TP.unflatten(1, (num_groups, -1)).tensor_split([num_own * head_dim], dim=2)
        qkv_TGXD = torch.cat([own, *[own[:, :, -head_dim:]] * (num_heads - num_own)], dim=2).view(-1, *self.heads)
        return qkv_TGXD, gate.unflatten(2, (num_heads - 2, -1)).sigmoid() if self.has_gate else None

    def _normalize_values_(self, qkv_TGXD: torch.Tensor, trains: bool) -> Gradient | None:
        """Normalize the value heads in place, if the layer has a value norm.

        Return that norm's backward function in training. Return None in inference, or without such a norm.
        """
        if self.value_eps is None or self.num_kv == 0:
            return None
        norm, values_TGD = functools.partial(normalize_without_weight, eps=self.value_eps), qkv_TGXD[:, :, -1]
        before_TGD = values_TGD.clone() if trains else values_TGD
        values_TGD.copy_(norm(before_TGD))
        return (lambda grad_TGD: with_gradient(norm, before_TGD)[1](grad_TGD)) if trains else None

    def _own_gradient(self, grad_TGXD: torch.Tensor, of_values: Gradient | None) -> torch.Tensor:
        """Return the gradient [T, G, columns] of the heads that this layer's QKV projection computes.

        `grad_TGXD` is the gradient of all heads, and is overwritten. `of_values` is the backward pass of the values'
        norm. If the values come from the keys' projection, their gradient is added to the keys'. Keys and values that
        come from an earlier layer are left out.
        """
        if of_values is not None:
            (grad_TGXD[:, :, -1],) = of_values(grad_TGXD[:, :, -1])
        if self.num_kv == 1:
            grad_TGXD[:, :, -2] += grad_TGXD[:, :, -1]
        return grad_TGXD[:, :, : self.heads[1] - 2 + self.num_kv].flatten(2).contiguous()


def _gated(x_TC: torch.Tensor, gate_TGQD: torch.Tensor | None) -> torch.Tensor:
    return x_TC if gate_TGQD is None else (x_TC.view(*gate_TGQD.shape[:3], -1) * gate_TGQD).flatten(1)
