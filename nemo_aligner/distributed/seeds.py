"""Seeds, saves and restores the global random generators of a rank."""

import contextlib
import random
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from megatron.core import parallel_state, tensor_parallel

from nemo_aligner.common.device import current_device


def seed_process(seed: int, step: int, by_replica: bool = True) -> None:
    """Seed Python, NumPy, torch and Megatron's RNG tracker from `seed`, `step`, the pipeline stage and the replica.

    A resumed run then draws the same numbers as an uninterrupted one, although checkpoints hold no generator state.
    Unless `by_replica`, all replicas get the same seeds.
    """
    stage = parallel_state.get_pipeline_model_parallel_rank()
    replica = parallel_state.get_data_parallel_rank() if by_replica else 0
    for_python, for_numpy, for_torch = np.random.SeedSequence([seed, step, stage, replica]).generate_state(3).tolist()
    random.seed(for_python)
    np.random.seed(for_numpy)
    torch.manual_seed(for_torch)
    tensor_parallel.model_parallel_cuda_manual_seed(for_torch)


class GeneratorStates:
    """A snapshot of the global generators of Python, NumPy and torch, including those of the GPUs."""

    def __init__(self) -> None:
        self._python = random.getstate()
        self._numpy = np.random.get_state()
        gpu_generators = torch.cuda.default_generators if current_device().type == "cuda" else ()
        self._torch = [(generator, generator.get_state()) for generator in (torch.default_generator, *gpu_generators)]

    def restore(self) -> None:
        random.setstate(self._python)
        np.random.set_state(self._numpy)
        for generator, state in self._torch:
            generator.set_state(state)


def stored_generators() -> dict[str, Any]:
    """Return the states of this rank's global generators as numbers and tensors, for a checkpoint."""
    kind, key, *position = np.random.get_state()
    device = current_device()
    return {
        "python": random.getstate(),
        "numpy": (kind, np.asarray(key).tolist(), *position),
        "torch": torch.get_rng_state(),
        "gpu": torch.cuda.get_rng_state(device) if device.type == "cuda" else None,
    }


def restore_generators(states: Mapping[str, Any]) -> None:
    """Load a result of `stored_generators`."""
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])
    torch.set_rng_state(states["torch"])
    if states["gpu"] is not None and current_device().type == "cuda":
        torch.cuda.set_rng_state(states["gpu"], current_device())


@contextlib.contextmanager
def keeping_generators() -> Iterator[None]:
    """Leave the global generators as they are now, whatever the block seeds or draws."""
    states = GeneratorStates()
    try:
        yield
    finally:
        states.restore()
