"""Exposes a `token_losses` in which a sequence's losses depend on the other sequences of its micro-batch.

Such a loss is right only while the whole batch fits into one micro-batch, as a test's batch does. A dependence on the
others' log-probabilities shows in the gradient. One on their columns, such as on their mean reward, does not, so each
micro-batch is split, and a small batch gives as wrong a result as a large one.

Shapes: T trained tokens; `rows` is int64 [T] on the CPU, with each token's sequence.
"""

import torch

from nemo_aligner.common.tensors import to_device_async

_TOLERANCE = 1e-3  # of the largest gradient; sums by sequence that use `cumsum` leave rounding errors in others


def calls_of(rows: torch.Tensor) -> list[slice]:
    """Return the tokens of each call of `token_losses`: those of the first sequence, and then all others."""
    num_first = int((rows == rows[0]).sum())
    return [slice(None)] if num_first == len(rows) else [slice(num_first), slice(num_first, None)]


def couples_sequences(losses: torch.Tensor, logprobs: torch.Tensor, rows: torch.Tensor) -> torch.Tensor:
    """Return whether some sequences' losses [T] have a gradient in others' `logprobs`, as a bool on the device.

    Alternate sequences are tried against each other, which separates neighbours, and so are the two halves.
    """
    is_coupled = losses.new_zeros((), dtype=torch.bool)
    sequences, numbers = rows.unique_consecutive(return_inverse=True)
    if len(sequences) == 1 or not (losses.requires_grad and logprobs.requires_grad):
        return is_coupled
    sides = to_device_async(torch.stack((numbers % 2 == 0, numbers < len(sequences) // 2)), losses.device)
    for is_inside in (*sides, *~sides):
        weights = is_inside.to(losses.dtype)
        (gradient,) = torch.autograd.grad(losses, logprobs, weights, retain_graph=True, materialize_grads=True)
        sizes = gradient.abs()
        is_coupled |= (sizes * ~is_inside).max() > _TOLERANCE * sizes.max()
    return is_coupled
