"""The attention mixer: QKV projection, attention as the context provides it, output projection.

Legend: T tokens, H hidden size, G key/value groups, X heads of a group (its Q queries, its key, its value), D channels
per head, C channels of all query heads.
"""

from dataclasses import dataclass

import torch

from nemo_aligner.layers.gradients import Gradients, vectors_of
from nemo_aligner.layers.heads import Heads
from nemo_aligner.layers.linear import Linear, LinearBackward
from nemo_aligner.layers.ops import put_column_sums_
from nemo_aligner.layers.sublayer import Backward, Context, InputGradient, KVSpec, Mixer


@dataclass(frozen=True, kw_only=True)
class Attention(Heads, Mixer):
    """`cache_index` is its place among the attention layers of its pipeline stage.

    If it `has_gate`, each group of the QKV projection ends with a gate for each of its queries, see `GatedAttention`.
    """

    qkv: Linear
    proj: Linear
    has_gate: bool = False
    cache_index: int = 0

    @property
    def cache(self) -> KVSpec:
        return KVSpec(self.heads[0], self.heads[2])

    @property
    def output_bias(self) -> torch.Tensor | None:
        return self.proj.bias

    @property
    def vectors(self) -> list[torch.Tensor | None]:
        return [self.qkv.bias, *vectors_of(self.query_norm, self.key_norm)]

    def forward(self, x_TH: torch.Tensor, context: Context) -> tuple[torch.Tensor, Backward | None]:
        projected, qkv_low = self.qkv.forward(x_TH)
        qkv_TGXD, gate_TGQD = projected.view(len(x_TH), self.heads[0], -1, self.heads[2]), None
        if self.has_gate:
            qkv_TGXD, gate_TGQD = (
                qkv_TGXD[:, :, : self.heads[1]].contiguous(),
                qkv_TGXD[:, :, self.heads[1] :].sigmoid(),
            )
        attended_TC, of_attention = context.attend(qkv_TGXD, self, self.cache_index)
        output, proj_low = self.proj.forward(_gated(attended_TC, gate_TGQD))
        if of_attention is None:
            return output, None

        def backward(grad_TH: torch.Tensor, gradients: Gradients) -> InputGradient:
            of_proj, gated_TC = LinearBackward(self.proj, proj_low, grad_TH, gradients), _gated(attended_TC, gate_TGQD)
            of_proj.add_weight_gradients(gated_TC)
            grad_TC, of_bias = of_proj.input_gradient(), gradients.sums(self.qkv.bias)
            if gate_TGQD is None:
                grad_TGXD = of_attention(grad_TC, gradients, of_bias)
            else:
                of_gate_TGQD = (grad_TC * gated_TC).view_as(gate_TGQD) * (1 - gate_TGQD)
                grad_TGXD = torch.cat([of_attention(_gated(grad_TC, gate_TGQD), gradients, None), of_gate_TGQD], dim=2)
                put_column_sums_(of_bias, grad_TGXD)
            of_qkv = LinearBackward(self.qkv, qkv_low, grad_TGXD.flatten(1), gradients)
            return InputGradient(of_qkv.input_gradient(), of_qkv.add_weight_gradients)

        return output, backward


def _gated(x_TC: torch.Tensor, gate_TGQD: torch.Tensor | None) -> torch.Tensor:
    return x_TC if gate_TGQD is None else x_TC * gate_TGQD.flatten(1)
