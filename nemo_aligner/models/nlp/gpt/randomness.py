"""Where a policy's random numbers come from: those of sampling, of dropout, and of new adapters."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from megatron.core import parallel_state
from torch.distributed import ProcessGroup

from nemo_aligner.common.device import current_device
from nemo_aligner.distributed.seeds import (
    GeneratorStates,
    keeping_generators,
    restore_generators,
    seed_process,
    stored_generators,
)

_SEED_LIMIT = 2**62
_CALLS = 2**32 + 1  # sets the keys of numbered calls apart from those that a script or the trainer gives


class Randomness:
    """Derives each call's random numbers from one draw of torch's global generator, on which the ranks agree.

    So a script controls them with `torch.manual_seed`, also if its ranks have different seeds. `seed_sampling`,
    `seed_step` and `follow_model_seed` replace that draw by a function of the model's seed.

    Args:
        seed: `cfg.seed`.
        after_build: the generators as NeMo left them, after seeding them with that seed and building the model.

    Attributes:
        sampling_key: the key of the random streams from which responses are sampled.
    """

    def __init__(self, seed: int, after_build: GeneratorStates):
        self._seed = seed
        self._after_build = after_build
        self.sampling_key: tuple[int, ...] = (seed,)
        self._is_sampling_seeded = False
        self._is_step_seeded = False
        self._private_generator: np.random.Generator | None = None
        self._num_calls = 0

    def state_dict(self) -> dict[str, Any]:
        """Return the positions of all random streams, including the global generators."""
        private = self._private_generator
        return {
            "generators": stored_generators(),
            "seed": self._seed,
            "sampling_key": self.sampling_key,
            "is_sampling_seeded": self._is_sampling_seeded,
            "is_step_seeded": self._is_step_seeded,
            "private_generator": None if private is None else private.bit_generator.state,
            "num_calls": self._num_calls,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._seed = state["seed"]
        self.sampling_key = state["sampling_key"]
        self._is_sampling_seeded = state["is_sampling_seeded"]
        self._is_step_seeded = state["is_step_seeded"]
        self._num_calls = state["num_calls"]
        self._private_generator = None
        if state["private_generator"] is not None:
            self._private_generator = np.random.default_rng()
            self._private_generator.bit_generator.state = state["private_generator"]
        restore_generators(state["generators"])

    def follow_model_seed(self) -> None:
        """Make all random numbers a function of the model's seed, and of the order of calls."""
        self._private_generator = np.random.default_rng(self._seed)
        self.seed_sampling()

    def seed_sampling(self, *key: int) -> None:
        self.sampling_key = self.key_of(*key)
        self._is_sampling_seeded = True
        self._num_calls = 0

    def seed_step(self, step: int) -> None:
        seed_process(self._seed, step)
        self._is_step_seeded = True

    def key_of(self, *key: int) -> tuple[int, ...]:
        return (self._seed, *key)

    def key_of_infer(self) -> tuple[int, ...]:
        """Return the key for a call whose responses are numbered on from those of earlier calls with that key."""
        return self.sampling_key if self._is_sampling_seeded else self.new_key()

    def new_key(self) -> tuple[int, ...]:
        """Return a key that no earlier call and no other replica has. Collective over the replica."""
        replica = parallel_state.get_data_parallel_rank()
        if self._is_sampling_seeded:
            self._num_calls += 1
            return (*self.sampling_key, _CALLS, self._num_calls - 1, replica)
        return self.key_of(self._draw(parallel_state.get_model_parallel_group()), replica)

    @contextlib.contextmanager
    def agreed_within_replica(self) -> Iterator[None]:
        """Seed the global generators within the block, so that tensor-parallel ranks draw the same dropout masks."""
        if self._is_step_seeded:
            yield
            return
        number = self._draw(parallel_state.get_model_parallel_group())
        with keeping_generators():
            seed_process(self._seed, number)
            yield

    @contextlib.contextmanager
    def agreed_between_replicas(self, follows_model_seed: bool) -> Iterator[None]:
        """Seed the global generators within the block, so that all replicas initialize new weights alike."""
        is_drawn = not follows_model_seed and self._private_generator is None and parallel_state.is_initialized()
        number = self._draw(torch.distributed.group.WORLD) if is_drawn else None
        with keeping_generators():
            if number is None:
                self._after_build.restore()
            else:
                seed_process(self._seed, number, by_replica=False)
            yield

    def _draw(self, group: ProcessGroup) -> int:
        """Draw a number on each rank, so that generators that are equal stay so, and return the first rank's."""
        if self._private_generator is not None:
            return int(self._private_generator.integers(_SEED_LIMIT))
        number = torch.randint(_SEED_LIMIT, (), device="cpu")
        if group.size() > 1:
            number = number.to(current_device())
            torch.distributed.broadcast(number, group=group, group_src=0)
        return int(number)
