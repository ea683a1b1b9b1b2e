"""A prompt is computed once in training, too, however many of its responses are trained on.

The first row of a bundle is whole. The others begin with the prompt's last token, and attend to the first row's keys
and values before their own.

Legend: T tokens of a pack, Q its sequences, U keys that these attend to, G key/value groups, D channels per head.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch.nn import functional as F

from nemo_aligner.tensors import to_device_async

# Fewer tokens are not worth the copies of a pack's keys and values, in every layer.
SHORTEST_SHARED = 64
# Bounds these copies, for long prompts with many short responses.
MOST_KEYS_PER_TOKEN = 4


@dataclass
class Bundle:
    """Rows of a batch whose first `num_shared` tokens are the same; they take `length` tokens of a pack."""

    num_shared: int
    length: int
    rows: list[int] = field(default_factory=list)

    def has_room(self, row_length: int, max_tokens: int) -> bool:
        length = self.length + row_length - self.num_shared
        return length <= max_tokens and length + len(self.rows) * self.num_shared <= MOST_KEYS_PER_TOKEN * length


def bundles_of(rows: Sequence[tuple[torch.Tensor, torch.Tensor]], lengths: list[int], max_tokens: int) -> list[Bundle]:
    """Rows, from `rows_of`, with the same tokens before their loss. A bundle of several has at most `max_tokens`."""
    bundles: list[Bundle] = []
    latest: dict[tuple[int, ...], Bundle] = {}
    for number, ((tokens, weights), length) in enumerate(zip(rows, lengths, strict=True)):
        prompt = tuple(tokens[: int(weights.nonzero()[0])].tolist()) if length and max_tokens else ()
        bundle = latest.get(prompt)
        if bundle is None or len(prompt) < SHORTEST_SHARED or not bundle.has_room(length, max_tokens):
            bundle = latest[prompt] = Bundle(num_shared=len(prompt), length=len(prompt))
            bundles.append(bundle)
        bundle.rows.append(number)
        bundle.length += length - bundle.num_shared
    return bundles


@dataclass(frozen=True)
class SharedKeys:
    """The keys that each sequence of a pack attends to, where some have more than their own.

    Attributes:
        lengths, cu_seqlens: as those of `PackedSequences`.
        token_U: int64, the place of each key in the pack.
        by_token_U, first_T: int64, the keys in the order of these places, and where each place begins among them.
    """

    lengths: list[int]
    cu_seqlens: torch.Tensor
    token_U: torch.Tensor
    by_token_U: torch.Tensor
    first_T: torch.Tensor

    @classmethod
    def of(cls, lengths: list[int], starts: list[int]) -> "SharedKeys":
        """Of sequences that begin at positions `starts`, behind tokens of the last one before them that begins at 0."""
        places = []
        for own, start in zip(torch.arange(sum(lengths)).split(lengths), starts, strict=True):
            if start == 0:
                whole = own
            places.append(torch.cat([whole[:start], own]))
        token_U, num_keys = torch.cat(places), list(map(len, places))
        cu_seqlens, first_T = (F.pad(x.cumsum(0), (1, 0)) for x in (torch.tensor(num_keys), token_U.bincount()[:-1]))
        return cls(num_keys, cu_seqlens.int(), token_U, token_U.argsort(stable=True), first_T)

    def to(self, device: torch.device) -> "SharedKeys":
        tensors = self.cu_seqlens, self.token_U, self.by_token_U, self.first_T
        return SharedKeys(self.lengths, *(to_device_async(x, device) for x in tensors))

    def repeat(self, x_TGD: torch.Tensor) -> torch.Tensor:
        """Keys or values, sequence after sequence: [U, G, D]."""
        return x_TGD[self.token_U]

    def add_up(self, grad_UGD: torch.Tensor) -> torch.Tensor:
        """Backward of `repeat`; unlike `index_add`, in a fixed order and with one rounding."""
        summed = F.embedding_bag(self.by_token_U, grad_UGD.flatten(1), self.first_T, mode="sum")
        return summed.view(-1, *grad_UGD.shape[1:])
