"""RMSNorm of all heads of a token's queries, or keys, together, as in OLMo 2 and OLMoE.

Legend: M tokens (or any leading dimensions), N heads of this tensor-parallel rank, D channels per head.
"""

import torch
from megatron.core import parallel_state
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.utils import make_sharded_tensors_for_checkpoint
from torch.distributed.nn.functional import all_reduce


class AllHeadsNorm(torch.nn.Module):
    """Each rank has the weights of its own heads, [N * D]. They have no shift.

    Args:
        num_heads: over all tensor-parallel ranks.
        hidden_size: channels of a head.
    """

    bias, is_rms, zero_centered = None, True, False

    def __init__(self, config: TransformerConfig, hidden_size: int, eps: float, num_heads: str):
        super().__init__()
        self.eps = eps
        self.num_channels = getattr(config, num_heads) * hidden_size
        num_here = self.num_channels // parallel_state.get_tensor_model_parallel_world_size()
        self.is_split = num_here < self.num_channels
        self.weight = torch.nn.Parameter(torch.ones(num_here, dtype=config.params_dtype))
        self.weight.tensor_model_parallel, self.weight.partition_dim, self.weight.partition_stride = True, 0, 1

    def forward(self, heads_MND: torch.Tensor) -> torch.Tensor:
        return normalize_all_heads(heads_MND, self.weight, self)

    def sharded_state_dict(self, prefix: str = "", sharded_offsets: tuple = (), metadata: dict | None = None) -> dict:
        parameters = self.state_dict(keep_vars=True)  # megatron-core's optimizer looks for them by identity
        return make_sharded_tensors_for_checkpoint(parameters, prefix, {"weight": 0}, sharded_offsets)


def normalize_all_heads(heads_MND: torch.Tensor, weight: torch.Tensor, norm: AllHeadsNorm) -> torch.Tensor:
    """Apply `norm` with the given weight instead of its own. All tensor-parallel ranks call it together."""
    x_MND = heads_MND.float() if heads_MND.dtype != torch.float64 else heads_MND
    squares_M11 = x_MND.square().sum(dim=(-2, -1), keepdim=True)
    if norm.is_split:
        squares_M11 = all_reduce(squares_M11, group=parallel_state.get_tensor_model_parallel_group())
    normed_MND = x_MND * torch.rsqrt(squares_M11 / norm.num_channels + norm.eps)
    return (normed_MND * weight.view(heads_MND.shape[-2:])).to(heads_MND.dtype)
