"""A prompt is computed once in training, too, however many of its responses are trained on.

The first row of a bundle is whole. The others begin with the prompt's last token, and attend to the first row's keys
and values before their own.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch

# Without its kernels, attention copies the keys and values for each row, in every layer. Fewer are not worth that.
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
