"""Runs one optimizer step: the forward and backward pass, gradient clipping and the weight update."""

import contextlib
import math
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Protocol

import torch

from nemo_aligner.distributed.out_of_memory import explaining_out_of_memory
from nemo_aligner.optim.gradients import LightningModel, clip_gradients

# Within the forward and backward pass of `optimizer_step`: discards its gradients, so that it can be repeated.
GRADIENT_RESET: ContextVar[Callable[[], None] | None] = ContextVar("gradient_reset", default=None)


class SteppedModel(LightningModel, Protocol):
    """A policy with the methods that surround an optimizer step."""

    def prepare_for_training_step(self) -> None: ...

    def get_loss_and_metrics(self, batch: Mapping, forward_only: bool) -> tuple[float, dict]: ...

    def finish_training_step(self) -> None: ...


def optimizer_step(
    model: SteppedModel,
    optimizer: torch.optim.Optimizer,
    batch: Mapping,
    max_norm: float | None,
    timer: Callable[[str], contextlib.AbstractContextManager] = contextlib.nullcontext,
) -> tuple[float, dict, float | None]:
    """Run the forward and backward pass over a global batch, clip the gradients and update the weights.

    Collective over all ranks.

    Args:
        batch: this replica's rows, as `get_loss_and_metrics` takes them.
        max_norm: maximum 2-norm of the gradient; None or 0 disables clipping.
        timer: measures the phases `forward_backward` and `optimizer`.

    Returns:
        The loss, its metrics, and the gradient norm before clipping (None without clipping). The norm is NaN if the
        update was skipped, because the gradient was not finite.

    Raises:
        NotFinite: if several updates in a row were skipped.
        OutOfMemory: in the optimizer step, or if smaller packs do not help. The update may be partly applied.
    """

    def reset() -> None:
        optimizer.zero_grad()
        model.prepare_for_training_step()

    with timer("forward_backward"), explaining_out_of_memory("training"):
        reset()
        token = GRADIENT_RESET.set(reset)
        try:
            loss, metrics = model.get_loss_and_metrics(batch=batch, forward_only=False)
        finally:
            GRADIENT_RESET.reset(token)
    with timer("optimizer"), explaining_out_of_memory("the optimizer step"):
        model.finish_training_step()
        grad_norm = clip_gradients(model, max_norm)
        with explaining_out_of_memory("the optimizer step", changes_weights=True):
            optimizer.step()
    is_skipped = hasattr(model, "learner") and model.learner.num_skipped_steps > 0
    return loss, metrics, math.nan if is_skipped else grad_norm
