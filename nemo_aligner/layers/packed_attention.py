"""Causal attention within each sequence of a pack.

Legend: T tokens of the pack, Q sequences, L tokens of one sequence, N heads, G key/value groups, X heads of a group
(its queries, its key, its value), D channels per head.
"""

import functools
import itertools
from dataclasses import dataclass, replace

import torch

from nemo_aligner.layers.attend import attend_causally
from nemo_aligner.layers.config import ALL_BEFORE, AttentionOptions
from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.ops import Gradient, with_gradient
from nemo_aligner.tensors import to_device_async


@dataclass(frozen=True)
class PackedSequences:
    """Sequence boundaries of a pack, passed through megatron-core in place of its `PackedSeqParams`.

    Attributes:
        lengths: tokens of each sequence, in order; on the host, so that reading them needs no synchronization.
        starts: the position of each one's first token. The positions before it are those of the last whole sequence.
        table_Q5: int32, for kernels: each one's place in the pack, its start, its length, the place of that whole
            one, and how many others attend to it.
    """

    lengths: list[int]
    starts: list[int]
    table_Q5: torch.Tensor

    # megatron-core would apply rotary positions per sequence if it found these; they are already per token.
    cu_seqlens_q = cu_seqlens_kv = qkv_format = cp_group = None

    @property
    def max_seqlen_q(self) -> int:
        """The positions that the model's table of rotary angles needs, as megatron-core after 0.9 asks for them."""
        return max(self.starts) + max(self.lengths)

    max_seqlen_kv = max_seqlen_q

    @classmethod
    def of(cls, lengths: list[int], starts: list[int] | None = None) -> "PackedSequences":
        starts, lines = starts or [0] * len(lengths), []
        for place, start, length in zip(itertools.accumulate(lengths, initial=0), starts, lengths, strict=False):
            if start == 0:
                lines.append(whole := [place, start, length, place, 0])
            else:
                lines.append([place, start, length, whole[0], 0])
                whole[-1] += 1
        return cls(lengths, starts, torch.tensor(lines, dtype=torch.int32))

    @functools.cached_property
    def positions_T(self) -> torch.Tensor:
        """Each token's position in its row, int64 on the table's device."""
        of_each = (torch.arange(start, start + size) for start, size in zip(self.starts, self.lengths, strict=True))
        return to_device_async(torch.cat(list(of_each)), self.table_Q5.device)

    def to(self, device: torch.device) -> "PackedSequences":
        return replace(self, table_Q5=to_device_async(self.table_Q5, device))


@with_kernel
def packed_attention(
    query_TND: torch.Tensor, key_TGD: torch.Tensor, value_TGD: torch.Tensor, sequences: PackedSequences,
    dropout: float = 0.0, options: AttentionOptions = ALL_BEFORE,
) -> torch.Tensor:  # fmt: skip
    """The context [T, N, D], with autograd."""
    of_each = (x.transpose(0, 1).unsqueeze(0).split(sequences.lengths, dim=2) for x in (query_TND, key_TGD, value_TGD))
    contexts = []
    for start, query_1NLD, *own in zip(sequences.starts, *of_each, strict=True):
        if start == 0:
            key_1GLD, value_1GLD = whole = own
        else:
            key_1GLD, value_1GLD = (torch.cat([x[:, :, :start], y], dim=2) for x, y in zip(whole, own, strict=True))
        contexts.append(attend_causally(query_1NLD, key_1GLD, value_1GLD, options, dropout).transpose(1, 2))
    return torch.cat(contexts, dim=1).squeeze(0)


@with_kernel
def attention_of_heads(
    heads_TGXD: torch.Tensor, sequences: PackedSequences, options: AttentionOptions
) -> tuple[torch.Tensor, Gradient]:
    """`packed_attention` without dropout and autograd, and its backward pass: to the heads, and to the sinks if any."""

    def attention(x_TGXD: torch.Tensor, sinks_N: torch.Tensor | None = None) -> torch.Tensor:
        parts = (part.flatten(1, 2) for part in x_TGXD.split([x_TGXD.size(2) - 2, 1, 1], dim=2))
        return packed_attention(*parts, sequences, 0.0, replace(options, sinks=sinks_N))

    return with_gradient(attention, heads_TGXD, *([] if options.sinks is None else [options.sinks]))
