"""MoE routing: chooses each token's experts and their weights.

Legend: M tokens, H hidden size, E experts, K experts of a token.
"""

from dataclasses import dataclass

import torch
from torch.nn import functional as F


@dataclass(frozen=True)
class SigmoidRouting:
    """DeepSeek-V3's routing (arXiv:2412.19437, section 2.1.2), in float32.

    Attributes:
        choice_bias: float32 [E]; affects which experts are chosen, but not their weights.
        num_groups, top_groups: a token's experts come from its best `top_groups` groups of consecutive experts. A
            group's score is the sum of its two best experts' scores.
        scale: of the final weights.
    """

    choice_bias: torch.Tensor
    num_groups: int
    top_groups: int
    scale: float

    def route(
        self, hidden_MH: torch.Tensor, router_EH: torch.Tensor, top_k: int, normalizes: bool
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Choose `top_k` experts for each token, and return their weights, float32 [M, K], and their indices [M, K]."""
        with torch.autocast(hidden_MH.device.type, enabled=False):
            scores_ME = F.linear(hidden_MH.float(), router_EH.float()).sigmoid()
        ranked_ME = scores_ME.detach() + self.choice_bias
        if self.top_groups < self.num_groups:
            by_group = ranked_ME.unflatten(1, (self.num_groups, -1))
            group_scores = by_group.topk(2).values.sum(-1)
            penalty = torch.full_like(group_scores, -torch.inf).scatter_(1, group_scores.topk(self.top_groups)[1], 0.0)
            ranked_ME = (by_group + penalty[:, :, None]).flatten(1)
        chosen_MK = ranked_ME.topk(top_k).indices
        weights_MK = scores_ME.gather(1, chosen_MK)
        if normalizes:
            weights_MK = weights_MK / (weights_MK.sum(1, keepdim=True) + 1e-20)
        return weights_MK * self.scale, chosen_MK


def softmax_route(logits_ME: torch.Tensor, top_k: int, normalizes: bool) -> tuple[torch.Tensor, torch.Tensor]:
    """Choose `top_k` experts for each token, and return their softmax weights, float32 [M, K], and indices [M, K].

    The softmax is over the chosen experts if `normalizes` is set, and otherwise over all experts.
    """
    if not normalizes:
        return logits_ME.float().softmax(dim=-1).topk(top_k)
    logits_MK, chosen_MK = logits_ME.float().topk(top_k)
    return logits_MK.softmax(dim=-1), chosen_MK
