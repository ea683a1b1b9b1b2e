"""The matmuls of a layer's forward pass, without autograd.

Legend: M tokens, I inputs, O outputs, Z partial sums.
"""

import torch

from nemo_aligner.compat.torch.cpu_linear import linear
from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.ops import activated


@with_kernel
def product(
    x_MI: torch.Tensor, weight_OI: torch.Tensor, bias_O: torch.Tensor | None, activation: Activation | None
) -> torch.Tensor:
    """Return `x_MI @ weight_OI.T + bias_O` after the activation, if any: [M, O], or [M, O / 2] if it is gated."""
    y_MO = linear(x_MI, weight_OI, bias_O)
    return y_MO if activation is None else activated(y_MO, activation)


@with_kernel
def product_in_parts(x_MI: torch.Tensor, weight_OI: torch.Tensor) -> torch.Tensor:
    """Return `x_MI @ weight_OI.T` as [M, O], or from the split-K kernel as partial sums, float32 [Z, M, O].

    `add_norm` accepts both forms.
    """
    return linear(x_MI, weight_OI)
