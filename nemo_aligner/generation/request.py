"""`SamplingRequest`: everything that decides the responses to given prompts, apart from the model."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from nemo_aligner.generation.environments import Environments
from nemo_aligner.generation.sampling import random_streams


@dataclass(frozen=True)
class SamplingRequest:
    """The settings of one call that samples.

    Attributes:
        params: as the section `rs.sampling_params`.
        max_length, min_length: tokens of a response.
        key: with a response's id, it determines that response's random numbers, whatever its batch or rank.
        environments: the tools that the model may call.
    """

    params: Mapping[str, Any]
    max_length: int
    min_length: int
    key: tuple[int, ...]
    environments: Environments | None = None

    def random_numbers(self, response_ids: Iterable[tuple[int, ...]]) -> torch.Tensor:
        """Return each response's uniform random numbers, float64 [responses, max_length] on the CPU."""
        return random_streams(self.key, response_ids, self.max_length)
