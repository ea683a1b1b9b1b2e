"""The activation between the two linear layers of an MLP, for training and generation.

Legend: M rows, F width of the MLP.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from megatron.core.transformer.transformer_config import TransformerConfig
from torch.nn import functional as F


@dataclass(frozen=True)
class Activation:
    """The activation of an MLP; if gated, it is applied to the first half, which is multiplied with the second.

    `name` is the name for fused kernels, None if they do not support it.
    """

    name: str | None
    function: Callable[[torch.Tensor], torch.Tensor]
    is_gated: bool
    of_up: Callable[[torch.Tensor], torch.Tensor] | None = None  # applied to the second half


def activation_of(config: TransformerConfig) -> Activation:
    """The activation of megatron-core's MLP.

    GELU is the tanh approximation with `bias_activation_fusion`, and with NeMo's `openai_gelu`.
    """
    function = config.activation_func
    is_openais = getattr(function, "__name__", None) == "openai_gelu"  # NeMo's, which is not imported here
    if is_openais or (function is F.gelu and config.bias_activation_fusion):
        function = _gelu_tanh
    if getattr(function, "__name__", None) == "squared_relu":  # NeMo's is compiled again for each new shape
        function = _squared_relu
    names = {F.silu: "silu", F.gelu: "gelu", _gelu_tanh: "gelu_tanh", _squared_relu: "squared_relu"}
    return Activation(names.get(function), function, config.gated_linear_unit)


def activate(x_MF: torch.Tensor, activation: Activation) -> torch.Tensor:
    """Apply the activation to [M, F], or, if it is gated, to the halves of [M, 2 F]; returns [M, F]."""
    if not activation.is_gated:
        return activation.function(x_MF)
    gate_MF, up_MF = x_MF.chunk(2, dim=-1)
    return activation.function(gate_MF) * (up_MF if activation.of_up is None else activation.of_up(up_MF))


def clamped_swiglu(slope: float, limit: float) -> Activation:
    """The activation of gpt-oss; see `GPTConfig.clamped_swiglu`."""

    def of_gate(gate: torch.Tensor) -> torch.Tensor:
        gate = gate.clamp(max=limit)
        return gate * torch.sigmoid(slope * gate)

    return Activation(None, of_gate, True, lambda up: up.clamp(-limit, limit) + 1)


def _squared_relu(x: torch.Tensor) -> torch.Tensor:
    return F.relu(x).square()


def _gelu_tanh(x: torch.Tensor) -> torch.Tensor:
    return F.gelu(x, approximate="tanh")
