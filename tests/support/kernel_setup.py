"""The device, dtypes, bounds and fixtures of tests that run kernels on a GPU or in Triton's interpreter."""

import os
from collections.abc import Callable

import pytest
import torch

# Kernels run in Triton's interpreter on a CPU; only modules that set RUNS_INTERPRETED are tested this way.
INTERPRETED = os.environ.get("TRITON_INTERPRET") == "1"
DEVICE = "cpu" if INTERPRETED else "cuda"
# Bounds: one rounding of the result, and in attention also of keys and queries after rotation by their positions.
HALF = torch.float16 if INTERPRETED else torch.bfloat16
BOUND = {torch.float32: 1e-6, HALF: 4e-3}
DTYPES = pytest.mark.parametrize("dtype", [torch.float32, HALF], ids=["fp32", "half"])


@pytest.fixture(autouse=True)
def limits_of_an_h100(monkeypatch):
    if INTERPRETED:
        monkeypatch.setattr("nemo_aligner.layers.kernels.launch.num_multiprocessors", lambda device: 132)
        monkeypatch.setattr("nemo_aligner.layers.kernels.launch.shared_memory", lambda device: 227 * 1024)


@pytest.fixture
def by_kernels(monkeypatch):
    """Operations take their kernels in the interpreter, too, where tensors are on the CPU."""
    if INTERPRETED:
        monkeypatch.setattr("nemo_aligner.layers.dispatch.has_kernels", lambda x: True)


@pytest.fixture
def normal() -> Callable[..., torch.Tensor]:
    """`normal(*shape, dtype=...)`: random numbers on the CPU."""
    generator = torch.Generator().manual_seed(0)
    return lambda *shape, dtype: torch.randn(shape, generator=generator).to(dtype)


def assert_close(ours, expected, dtype):
    ours, expected = ours.double(), expected.double()
    assert (ours - expected).norm() <= BOUND[dtype] * expected.norm()
