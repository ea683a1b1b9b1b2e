"""The groups of sequences that begin alike, against a search of all prefixes."""

import functools
import random
from collections import defaultdict

import numpy as np
import pytest

from nemo_aligner.layers.common_prefixes import SHORTEST_PREFIX, prefix_groups


def most_saved(sequences, depth=0):
    """Of sequences that agree in `depth` tokens: either all share these, or those with the same next token go on."""
    by_next = defaultdict(list)
    for tokens in (each for each in sequences if len(each) > depth):
        by_next[tokens[depth]].append(tokens)
    here = depth * (len(sequences) - 1) if depth >= SHORTEST_PREFIX else 0
    return max(here, sum(most_saved(group, depth + 1) for group in by_next.values()))


@pytest.mark.parametrize("as_given", [list, functools.partial(np.array, dtype=np.int64)], ids=["lists", "arrays"])
def test_the_groups_save_the_most_tokens(as_given):
    dice = random.Random(0)
    for _ in range(200):
        sequences = [[dice.choice([1, 256, 70000]) for _ in range(60)]]
        for _ in range(dice.randint(0, 12)):
            start = dice.choice(sequences)[: dice.randint(0, 60)]
            sequences.append([*start, *(dice.choice([1, 256, 70000]) for _ in range(60 - len(start)))])
        limits = [dice.choice([60, dice.randint(0, 60)]) for _ in sequences]
        groups = prefix_groups([as_given(each) for each in sequences], limits)
        members = [index for group in groups for index in group.members]
        assert len(members) == len(set(members))
        for length, indices in groups:
            assert len({tuple(sequences[index][:length]) for index in indices}) == 1 < len(indices)
            assert SHORTEST_PREFIX <= length <= min(limits[index] for index in indices)
        shareable = [tokens[:limit] for tokens, limit in zip(sequences, limits, strict=True)]
        assert sum(length * (len(indices) - 1) for length, indices in groups) == most_saved(shareable)
