"""Causal attention within each sequence of a pack.

Legend: T tokens of the pack, Q sequences, L tokens of one sequence, N heads, G key/value groups, D channels per head.
"""

from dataclasses import dataclass

import torch
from torch.nn import functional as F

from nemo_aligner.compat.torch import varlen_attention
from nemo_aligner.layers.attend import attend
from nemo_aligner.layers.config import ALL_BEFORE, AttentionOptions
from nemo_aligner.layers.masks import blocked_by_window
from nemo_aligner.layers.ops import Gradient, with_gradient
from nemo_aligner.layers.shared_prompts import SharedKeys
from nemo_aligner.tensors import to_device_async


@dataclass(frozen=True)
class PackedSequences:
    """Sequence boundaries of a pack, passed through megatron-core in place of its `PackedSeqParams`.

    Attributes:
        lengths: tokens of each sequence, in order; on the host, so that reading them needs no synchronization.
        cu_seqlens: their cumulative sum, starting with 0, int32 [Q + 1].
        shared: None if each attends to itself alone.
    """

    lengths: list[int]
    cu_seqlens: torch.Tensor
    shared: SharedKeys | None = None

    # megatron-core would apply rotary positions per sequence if it found these; they are already per token.
    cu_seqlens_q = cu_seqlens_kv = qkv_format = cp_group = None

    @property
    def max_seqlen_q(self) -> int:
        """The positions that the model's table of rotary angles needs, as megatron-core after 0.9 asks for them."""
        return max((self.shared or self).lengths)

    max_seqlen_kv = max_seqlen_q

    @classmethod
    def of(cls, lengths: list[int], shared: SharedKeys | None = None) -> "PackedSequences":
        return cls(lengths, F.pad(torch.tensor(lengths).cumsum(0), (1, 0)).int(), shared)

    def to(self, device: torch.device) -> "PackedSequences":
        shared = self.shared and self.shared.to(device)
        return PackedSequences(self.lengths, to_device_async(self.cu_seqlens, device), shared)


def packed_attention(
    query_TND: torch.Tensor,
    key_TGD: torch.Tensor,
    value_TGD: torch.Tensor,
    sequences: PackedSequences,
    dropout: float = 0.0,
    options: AttentionOptions = ALL_BEFORE,
) -> torch.Tensor:
    """Causal attention within each sequence, [T, N, D].

    One kernel for all sequences where torch has one (half precision on a GPU, no dropout), else one call per sequence.
    Both are deterministic under `torch.use_deterministic_algorithms(True)`.
    """
    if sequences.shared is not None:
        key_TGD, value_TGD = map(sequences.shared.repeat, (key_TGD, value_TGD))
    elif dropout == 0 and options.softcap is None and varlen_attention.can_compute(query_TND):
        return varlen_attention.causal(
            query_TND, key_TGD, value_TGD, sequences.cu_seqlens, max(sequences.lengths), options
        )
    keys, values = (_sequences(x, (sequences.shared or sequences).lengths) for x in (key_TGD, value_TGD))
    contexts = []
    for query_1NLD, *key_and_value in zip(_sequences(query_TND, sequences.lengths), keys, values, strict=True):
        length, num_keys = query_1NLD.size(2), key_and_value[0].size(2)
        blocked_LL = blocked_by_window(length, num_keys, options.window, is_causal=True, device=query_TND.device)
        if blocked_LL is None and length < num_keys:  # for torch, causal queries are those of the first keys
            blocked_LL = query_TND.new_ones(length, num_keys, dtype=torch.bool).triu(num_keys - length + 1)
        is_seen_LL = None if blocked_LL is None else ~blocked_LL
        context_1NLD = attend(query_1NLD, *key_and_value, options, is_seen_LL, blocked_LL is None, dropout)
        contexts.append(context_1NLD.transpose(1, 2))
    return torch.cat(contexts, dim=1).squeeze(0)


def packed_attention_and_gradient(
    query_TND: torch.Tensor,
    key_TGD: torch.Tensor,
    value_TGD: torch.Tensor,
    sequences: PackedSequences,
    options: AttentionOptions = ALL_BEFORE,
) -> tuple[torch.Tensor, Gradient]:
    """Attention without dropout, for use in a custom autograd function.

    Returns:
        The context [T, N, D], detached, and a function from its gradient to those of query, key and value.
    """
    if options.softcap is None and varlen_attention.can_compute(query_TND):
        # avoids a nested autograd call in the backward pass: 7 % of a layer's host time, by cProfile
        cu_seqlens, longest = sequences.cu_seqlens, max(sequences.lengths)
        return varlen_attention.causal_and_gradient(
            query_TND, key_TGD, value_TGD, cu_seqlens, longest, options, sequences.shared
        )
    return with_gradient(lambda *qkv: packed_attention(*qkv, sequences, options=options), query_TND, key_TGD, value_TGD)


def _sequences(x_TND: torch.Tensor, lengths: list[int]) -> tuple[torch.Tensor, ...]:
    """Each sequence's [1, N, L, D]."""
    return x_TND.transpose(0, 1).unsqueeze(0).split(lengths, dim=2)
