"""Self-attention whose output is multiplied by a sigmoid gate (arXiv:2505.06708), as in Qwen3.5.

Legend: S tokens of a row, B rows, H hidden size, G key/value groups, N query heads, D channels per head.
"""

from typing import Any

import torch
from megatron.core.models.common.embeddings.rotary_pos_embedding import apply_rotary_pos_emb
from megatron.core.tensor_parallel.layers import ColumnParallelLinear
from megatron.core.transformer.attention import SelfAttention
from megatron.core.transformer.transformer_config import TransformerConfig

from nemo_aligner.layers.adapters import with_adapter


class GatedAttention(SelfAttention):
    """In `linear_qkv`, each group has its queries, its key, its value, and then a gate for each query."""

    applies_adapters = True

    def __init__(self, config: TransformerConfig, *args: Any, **kwargs: Any):
        super().__init__(config, *args, **kwargs)
        self.linear_qkv = ColumnParallelLinear(
            config.hidden_size, 2 * (self.query_projection_size + self.kv_projection_size), config=config,
            init_method=config.init_method, bias=config.add_bias_linear or config.add_qkv_bias,
        )  # fmt: skip

    def forward(
        self, hidden_SBH: torch.Tensor, attention_mask: torch.Tensor | None, inference_params: Any = None,
        rotary_pos_emb: torch.Tensor | None = None, packed_seq_params: Any = None,
    ) -> tuple[torch.Tensor, torch.Tensor | None]:  # fmt: skip
        projected, _ = with_adapter(self, "linear_qkv", hidden_SBH)
        heads = projected.unflatten(2, (self.num_query_groups_per_partition, -1, self.hidden_size_per_attention_head))
        num_queries = heads.size(3) // 2 - 1
        query, key, value, gate = (x.flatten(2, 3) for x in heads.split([num_queries, 1, 1, num_queries], dim=3))
        if self.q_layernorm is not None:
            query, key = self.q_layernorm(query), self.k_layernorm(key)
        angles = None if rotary_pos_emb is None else (rotary_pos_emb, rotary_pos_emb)
        key, value, angles, _ = self._adjust_key_value_for_inference(inference_params, key, value, angles)
        if packed_seq_params is not None:
            query, key, value = (x.squeeze(1) for x in (query, key, value))
        if angles is not None:
            query, key = (apply_rotary_pos_emb(*pair, self.config) for pair in zip((query, key), angles, strict=True))
        attend = self._checkpointed_attention_forward if self.checkpoint_core_attention else self.core_attention
        attended = attend(query, key, value, attention_mask, packed_seq_params=packed_seq_params)
        return with_adapter(self, "linear_proj", (attended.view_as(gate) * gate.sigmoid()).flatten(2))
