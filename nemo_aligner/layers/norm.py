"""LayerNorm and RMSNorm, computed in float32 and returned in the input's dtype, for training and generation."""

from dataclasses import dataclass

import torch
from megatron.core.transformer.transformer_config import TransformerConfig
from torch.nn import functional as F


@dataclass(frozen=True)
class NormWeights:
    """LayerNorm, or RMSNorm where `is_rms`; with `zero_centered` the weight is the scale minus one."""

    weight: torch.Tensor
    bias: torch.Tensor | None
    eps: float
    is_rms: bool
    zero_centered: bool


class Norm(torch.nn.Module):
    """LayerNorm or RMSNorm (`config.normalization`).

    With `config.layernorm_zero_centered_gamma` (NeMo's `layernorm1p`) the stored weight is the scale minus one.
    """

    def __init__(self, config: TransformerConfig, hidden_size: int, eps: float = 1e-5):
        super().__init__()
        self.eps = eps
        self.is_rms = config.normalization == "RMSNorm"
        self.zero_centered = config.layernorm_zero_centered_gamma
        start = torch.zeros if self.zero_centered else torch.ones
        self.weight = torch.nn.Parameter(start(hidden_size, dtype=config.params_dtype))
        self.bias = None if self.is_rms else torch.nn.Parameter(torch.zeros(hidden_size, dtype=config.params_dtype))
        for parameter in self.parameters():
            # Megatron all-reduces gradients of parameters with this mark over the tensor-parallel ranks.
            parameter.sequence_parallel = config.sequence_parallel

    def weights(self) -> NormWeights:
        return NormWeights(self.weight, self.bias, self.eps, self.is_rms, self.zero_centered)

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        return normalize(hidden, self.weight, self.bias, self)


def normalize(hidden: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, norm) -> torch.Tensor:
    """Apply `norm`, a `Norm` or another object with its attributes, with the given parameters instead of its own."""
    dtype = hidden.dtype
    if norm.zero_centered or not _has_kernel(hidden, weight, bias):
        hidden, weight, bias = (x if x is None else x.float() for x in (hidden, weight, bias))
    if norm.zero_centered:
        weight = weight + 1
    if norm.is_rms:
        return F.rms_norm(hidden, weight.shape, weight, norm.eps).to(dtype)
    return F.layer_norm(hidden, weight.shape, weight, bias, norm.eps).to(dtype)


def normalize_without_weight(hidden: torch.Tensor, eps: float) -> torch.Tensor:
    """RMSNorm over the last dimension."""
    exact = hidden.to(torch.promote_types(hidden.dtype, torch.float32))
    return F.rms_norm(exact, hidden.shape[-1:], None, eps).to(hidden.dtype)


def _has_kernel(hidden: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> bool:
    """Whether torch has a kernel that reads half precision and computes in float32, which saves the casts.

    Its GPU kernels do (statistics, scale and shift are in their accumulation type) if the weight has the input's dtype.
    """
    # This accesses every parameter, on which Apex, with `overlap_param_sync`, waits for its values.
    if any(parameter is not None and parameter.dtype != hidden.dtype for parameter in (weight, bias)):
        return False
    return hidden.is_cuda
