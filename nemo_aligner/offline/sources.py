"""The interface through which the sampler gets responses from a local model or an endpoint."""

from typing import Protocol

from nemo_aligner.rollout import Prompt, Rollout
from nemo_aligner.sampling.phase import SampleSource


class RolloutSource(SampleSource, Protocol):
    """A local model or an endpoint. A response depends only on the seed, its prompt's index and its own number."""

    def prompt(self, index: int, record: dict) -> Prompt | str:
        """Return the prompt of a record, or why it is left out, as a phrase that continues "3 of 10 prompts"."""

    def parse(self, rollout: Rollout) -> bool:
        """Set the completion of a rollout that the stream has just returned; return False if it was cancelled."""
