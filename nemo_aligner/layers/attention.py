"""The attention mixer: QKV projection, attention as the context provides it, output projection.

Legend: T tokens, H hidden size, G key/value groups, X heads of a group (its queries, its key, its value), D channels
per head, C channels of all query heads.
"""

from dataclasses import dataclass

import torch

from nemo_aligner.layers.gradients import Gradients, vectors_of
from nemo_aligner.layers.heads import Heads
from nemo_aligner.layers.linear import Linear, LinearBackward
from nemo_aligner.layers.sublayer import Backward, Context, InputGradient, KVSpec, Mixer


@dataclass(frozen=True, kw_only=True)
class Attention(Heads, Mixer):
    """`cache_index` is its place among the attention layers of its pipeline stage."""

    qkv: Linear
    proj: Linear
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
        attended_TC, of_attention = context.attend(self, projected.view(-1, *self.heads))
        output, proj_low = self.proj.forward(attended_TC)
        if of_attention is None:
            return output, None

        def backward(grad_TH: torch.Tensor, gradients: Gradients) -> InputGradient:
            of_proj = LinearBackward(self.proj, proj_low, grad_TH, gradients)
            of_proj.add_weight_gradients(attended_TC)
            grad_TGXD = of_attention(of_proj.input_gradient(), gradients, gradients.sums(self.qkv.bias))
            of_qkv = LinearBackward(self.qkv, qkv_low, grad_TGXD.flatten(1), gradients)
            return InputGradient(of_qkv.input_gradient(), of_qkv.add_weight_gradients)

        return output, backward
