"""The self-attention module, with options that megatron-core's `SelfAttention` lacks.

These are a sigmoid gate on the output (arXiv:2505.06708), a norm on the values, values that come from the keys'
projection, and keys and values that come from an earlier layer (arXiv:2405.12981).

Legend: S tokens of a row, B rows, H hidden size, G key/value groups of Q queries, N = G * Q, D channels per head.
"""

from typing import Any

import torch
from megatron.core.models.common.embeddings.rotary_pos_embedding import apply_rotary_pos_emb
from megatron.core.tensor_parallel.layers import ColumnParallelLinear
from megatron.core.transformer.attention import SelfAttention

from nemo_aligner.layers.adapters import with_adapter
from nemo_aligner.layers.config import GPTConfig
from nemo_aligner.layers.norm import normalize_without_weight
from nemo_aligner.layers.overrides import num_projected_kv


class AttentionLayer(SelfAttention):
    """Self-attention with an optional output gate, a value norm, and keys and values that layers can share.

    In `linear_qkv`, each group has its queries, its key and its value unless they come from elsewhere, then gates.

    Attributes:
        shared_kv: keys after RoPE and values, [S, B, G, 2, D]. For the duration of a call, the `Layer` puts those of
            the `kv_source` here; and it takes them from here if the attention `provides_kv` to later layers.
    """

    applies_adapters = True
    provides_kv = False
    shared_kv: torch.Tensor | None = None

    def __init__(self, config: GPTConfig, *args: Any, **kwargs: Any):
        super().__init__(config, *args, **kwargs)
        self.num_kv, self.num_queries = (
            num_projected_kv(vars(config)),
            config.num_attention_heads // config.num_query_groups,
        )
        width = self.query_projection_size + self.num_kv * self.kv_projection_size
        if config.attention_gate:
            width += config.num_attention_heads if config.gate_per_head else self.query_projection_size
        self.linear_qkv = ColumnParallelLinear(
            config.hidden_size, width, config=config, init_method=config.init_method,
            bias=config.add_bias_linear or config.add_qkv_bias,
        )  # fmt: skip
        if self.num_kv == 0:
            self.k_layernorm = None

    def forward(
        self, hidden_SBH: torch.Tensor, attention_mask: torch.Tensor | None, inference_params: Any = None,
        rotary_pos_emb: torch.Tensor | None = None, packed_seq_params: Any = None,
    ) -> tuple[torch.Tensor, torch.Tensor | None]:  # fmt: skip
        projected, _ = with_adapter(self, "linear_qkv", hidden_SBH)
        groups, head_dim = projected.unflatten(2, (self.num_query_groups_per_partition, -1)), self.config.kv_channels
        heads, gate = groups.tensor_split([(self.num_queries + self.num_kv) * head_dim], dim=3)
        query_SBGQD, own_kv = heads.unflatten(3, (-1, head_dim)).tensor_split([self.num_queries], dim=3)
        query = query_SBGQD.flatten(2, 3)
        if self.q_layernorm is not None:
            query = self.q_layernorm(query)
        if self.num_kv == 0:
            assert self.shared_kv is not None
            key, value = self.shared_kv.unbind(3)
        else:
            key, value = self._keys_and_values(own_kv, inference_params, rotary_pos_emb)
        if self.provides_kv:
            self.shared_kv = torch.stack([key, value], dim=3)
        query = self._rotated(query, rotary_pos_emb, len(key))
        if packed_seq_params is not None:
            query, key, value = (x.squeeze(1) for x in (query, key, value))
        attend = self._checkpointed_attention_forward if self.checkpoint_core_attention else self.core_attention
        attended = attend(query, key, value, attention_mask, packed_seq_params=packed_seq_params)
        attended = attended.reshape(query_SBGQD.shape)
        if self.config.attention_gate:
            attended = attended * gate.unflatten(3, (self.num_queries, -1)).sigmoid()
        return with_adapter(self, "linear_proj", attended.flatten(2))

    def _keys_and_values(
        self, own_kv: torch.Tensor, inference_params: Any, angles: torch.Tensor | None
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the keys after RoPE and the values of all positions so far, [S, B, G, D] each.

        `own_kv` is the projection's output for the new positions, [S, B, G, 1 or 2, D]. During decoding, their keys and
        values are added to the KV cache in `inference_params`.
        """
        key, value = own_kv[:, :, :, 0], own_kv[:, :, :, -1]
        if self.k_layernorm is not None:
            key = self.k_layernorm(key)
        if self.config.value_norm:
            value = normalize_without_weight(value, self.config.layernorm_epsilon)
        key, value, _, _ = self._adjust_key_value_for_inference(inference_params, key, value, None)
        return self._rotated(key, angles, len(key)), value

    def _rotated(self, heads_SBND: torch.Tensor, angles: torch.Tensor | None, end: int) -> torch.Tensor:
        """Apply RoPE to heads whose S positions are `end - S` to `end - 1`. Without `angles`, return them unchanged."""
        if angles is None:
            return heads_SBND
        own_S11A = angles[end - len(heads_SBND) : end].flatten(1)[:, None, None]  # a pack's angles lack one dimension
        return apply_rotary_pos_emb(heads_SBND, own_S11A, self.config)
