"""Routed experts in parallel with a dense MLP, each with a norm before and after it, as in Gemma 4 26B-A4B.

Legend: M tokens, H hidden size.
"""

from dataclasses import dataclass, replace

import torch

from nemo_aligner.layers.experts import Experts, mixture, shared_output
from nemo_aligner.layers.norm import NormWeights, normalize, normalize_without_weight
from nemo_aligner.layers.sublayer import Context, Mixer


@dataclass(frozen=True)
class NormedExperts(Mixer):
    """A mixer that adds the outputs of routed experts and of a dense MLP, each with a pre-norm and a post-norm.

    The dense MLP is the shared expert of `experts`. The router's input is normalized separately, and multiplied by
    `router_scale` [H].
    """

    experts: Experts
    router_scale: torch.Tensor
    routed_norm: NormWeights
    routed_post_norm: NormWeights
    shared_norm: NormWeights
    shared_post_norm: NormWeights

    def compute(self, x_TH: torch.Tensor, context: Context) -> torch.Tensor:
        return self.output(x_TH, trains=context.trains)

    def output(self, x_MH: torch.Tensor, trains: bool = True, sequence_parallel: bool = False) -> torch.Tensor:
        """Return the dense MLP's output plus the routed experts' weighted sum, [M tokens, H hidden size].

        Each of the two branches has its own norm before and after it. All tensor-parallel ranks must call this
        together, and so must the expert-parallel ranks if the experts are split among them.

        Args:
            trains: whether the result must be differentiable.
            sequence_parallel: `x_MH` and the result hold only this tensor-parallel rank's tokens.
        """
        routed, hidden_MH = replace(self.experts, shared=None), _normed(x_MH, self.routed_norm)
        for_router_MH = normalize_without_weight(x_MH, self.routed_norm.eps) * self.router_scale * x_MH.size(1) ** -0.5
        if trains:
            routed_MH = mixture(hidden_MH, routed, sequence_parallel, for_router_MH)
        else:
            routed_MH = routed.summed(hidden_MH, for_router_MH)
        shared_MH = shared_output(_normed(x_MH, self.shared_norm), self.experts, sequence_parallel)
        return _normed(shared_MH, self.shared_post_norm) + _normed(routed_MH, self.routed_post_norm)


def _normed(x_MH: torch.Tensor, norm: NormWeights) -> torch.Tensor:
    return normalize(x_MH, norm.weight, norm.bias, norm)
