"""The random numbers from which a policy samples its responses."""

from collections.abc import Iterable

import torch
from megatron.core import parallel_state

from nemo_aligner.generation.sampling import random_streams


class RandomStreams:
    """One random stream per response, determined by `key` and the response's id, whatever the batch or rank."""

    def __init__(self, *key: int):
        self._key, self._num_responses = key, 0

    def next_ids(self, count: int, given: torch.Tensor | None) -> list[tuple[int, ...]]:
        """Return the ids of the random streams for the next `count` responses, and advance the response counter.

        The ids are the rows of `given`, int64 [count, any], or else pairs of the data-parallel rank and the counter.
        """
        first, self._num_responses = self._num_responses, self._num_responses + count
        if given is not None:
            return given.tolist()
        return [(parallel_state.get_data_parallel_rank(), first + row) for row in range(count)]

    def draw(self, ids: Iterable[tuple[int, ...]], length: int) -> torch.Tensor:
        """Return the first `length` uniform random numbers of each id's stream, float64 [ids, length] on the CPU."""
        return random_streams(self._key, ids, length)
