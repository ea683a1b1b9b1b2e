"""A kernel's distance from exact values, compared with that of torch."""

import pytest
import torch

from tests.support.kernel_setup import DEVICE, INTERPRETED

DTYPES = pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16], ids=["fp32", "fp16", "bf16"])
# Error of sums in float32.
SUMMED = 2e-6


def on_device(x):
    """Copy to DEVICE, so that kernels may overwrite it."""
    return x.clone().to(DEVICE) if isinstance(x, torch.Tensor) else x


def error(ours: torch.Tensor, exact: torch.Tensor) -> float:
    assert exact.norm() > 0 and ours.shape == exact.shape
    return ((ours.cpu().double() - exact).norm() / exact.norm()).item()


def check(ours: torch.Tensor, of_torch: torch.Tensor, exact: torch.Tensor, record_property, name: str) -> None:
    """Ours must be no farther from the exact values than torch's result in the same precision."""
    dtype = ours.dtype
    assert of_torch.dtype == dtype
    ours, of_torch = error(ours, exact), error(of_torch, exact)
    record_property(name, ours)
    record_property("torch's", of_torch)
    cut_off = 5 if INTERPRETED and dtype == torch.bfloat16 else 1
    assert ours <= max(1.01 * cut_off * of_torch, SUMMED), name
