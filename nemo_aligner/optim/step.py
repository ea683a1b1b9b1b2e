"""One optimizer step."""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

import torch

from nemo_aligner.optim.gradients import clip_gradients


def optimizer_step(
    model: Any,
    optimizer: torch.optim.Optimizer,
    batch: Mapping,
    max_norm: float | None,
    timer: Callable[[str], contextlib.AbstractContextManager] = contextlib.nullcontext,
) -> tuple[float, dict, float | None]:
    """Run the forward and backward pass over a global batch, clip the gradients and update the weights.

    Collective over all ranks.

    Args:
        model: a policy, between `prepare_for_training` and `finish_training`.
        batch: this replica's rows, as `get_loss_and_metrics` takes them.
        max_norm: maximum 2-norm of the gradient; None or 0 disables clipping.
        timer: measures the phases `forward_backward` and `optimizer`.

    Returns:
        The loss, its metrics, and the gradient norm before clipping (None without clipping).
    """
    with timer("forward_backward"):
        optimizer.zero_grad()
        model.prepare_for_training_step()
        loss, metrics = model.get_loss_and_metrics(batch=batch, forward_only=False)
    with timer("optimizer"):
        model.finish_training_step()
        grad_norm = clip_gradients(model, max_norm)
        optimizer.step()
    return loss, metrics, grad_norm
