"""Groups the training rows that share a prefix, so that the prefix is computed once per pack.

The prefix may be a whole prompt with several responses, or the start of different prompts. The first row of a group (a
`Bundle`) is whole. The others begin after the shared tokens, and attend to the first row's keys and values before
their own.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch

from nemo_aligner.layers.common_prefixes import prefix_groups

# On a GPU, a few programs sum the gradient of the shared keys over all rows. A prefix that is shorter than this must
# be a quarter of its rows to make up for that.
LONG_PREFIX = 64


@dataclass
class Bundle:
    """Rows of a batch whose first `num_shared` tokens are the same; they take `length` tokens of a pack."""

    num_shared: int
    length: int
    rows: list[int] = field(default_factory=list)


def bundles_of(rows: Sequence[tuple[torch.Tensor, torch.Tensor]], lengths: list[int], max_tokens: int) -> list[Bundle]:
    """Partition a batch's rows into groups that share a token prefix, so that it is computed once per group.

    Each row is a pair of its tokens and its loss weights. Only tokens before a row's first nonzero weight are shared. A
    row that shares nothing, or too little to pay off, is a group of its own.

    Args:
        lengths: the length of each row in a pack, without sharing.
        max_tokens: the maximum length of a group of several rows; 0 shares nothing.
    """
    limits = [
        int(weights.nonzero()[0]) if length and max_tokens else 0
        for (_, weights), length in zip(rows, lengths, strict=True)
    ]
    bundles: list[Bundle] = []
    for num_shared, members in prefix_groups([tokens.numpy() for tokens, _ in rows], limits):
        if num_shared < LONG_PREFIX and 4 * num_shared * len(members) < sum(lengths[row] for row in members):
            continue
        for row in members:
            if row == members[0] or bundles[-1].length + lengths[row] - num_shared > max_tokens:
                bundles.append(Bundle(num_shared, length=num_shared))
            bundles[-1].rows.append(row)
            bundles[-1].length += lengths[row] - num_shared
    bundled = {row for bundle in bundles for row in bundle.rows}
    bundles += [Bundle(0, length, [row]) for row, length in enumerate(lengths) if row not in bundled]
    return sorted(bundles, key=lambda bundle: bundle.rows[0])
