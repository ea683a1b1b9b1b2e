"""What the sampler asks for responses."""

from typing import Protocol

from nemo_aligner.rollout import Prompt, Rollout
from nemo_aligner.sampling.phase import SampleSource


class RolloutSource(SampleSource, Protocol):
    """A local model or an endpoint. A response depends only on the seed, its prompt's index and its own number."""

    def prompt(self, index: int, record: dict) -> Prompt | str:
        """The prompt of a record, or why it is left out, in words that continue "3 of 10 prompts"."""

    def parse(self, rollout: Rollout) -> bool:
        """Give a rollout that its stream has just returned its completion; False if it was cancelled before its end."""
