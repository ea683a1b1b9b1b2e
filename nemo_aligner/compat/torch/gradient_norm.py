"""Lets torch's `clip_grad_norm_` use a norm over several ranks.

It does so only for DTensors, and Megatron's shards are plain tensors, which each rank would clip by its own norm.
The function itself is not replaced, because scripts import it by name. Removal: with a torch that has a hook for this.
"""

from collections.abc import Callable, Sequence

import torch
from torch.nn.utils import clip_grad


def take_over_clipping_norm(norm_of: Callable[[Sequence[torch.Tensor], float], torch.Tensor | None]) -> None:
    """Have `clip_grad_norm_` ask `norm_of(gradients, norm_type)` first, and use torch's norm if that returns None."""
    local_norm = clip_grad._get_total_norm

    def total_norm(
        tensors: Sequence[torch.Tensor],
        norm_type: float = 2.0,
        error_if_nonfinite: bool = False,
        foreach: bool | None = None,
    ) -> torch.Tensor:
        norm = norm_of(tensors, float(norm_type))
        return local_norm(tensors if norm is None else [norm], norm_type, error_if_nonfinite, foreach)

    clip_grad._get_total_norm = total_norm
