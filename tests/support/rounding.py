"""Comparing float32 results that sum the same numbers in different orders.

The rounding errors of n additions in sequence add up like a random walk, to about sqrt(n) units of 2^-24 of the
result's magnitude. The bound is ten times that. Each comparison also plants an error, and fails if the bound hides it.
"""

import math

import torch

TINY_LAYER = 64 + 16 + 64 + 64 + 64 + 128  # lengths of the sums in a tiny layer: qkv, scores, output, MLP
TINY_FORWARD = 4 * TINY_LAYER + 64
TINY_BACKWARD = 2 * TINY_FORWARD + 2 * 300  # and twice over the vocabulary


def assert_only_rounding(found, expected, additions: int, name: str = "") -> None:
    """`additions` is the total length of the sums on the way from the inputs to one entry of the result."""
    found, expected = (torch.as_tensor(each).detach().double() for each in (found, expected))
    assert found.shape == expected.shape, name
    bound = 10 * math.sqrt(additions) * 2**-24 * expected.norm().item()
    assert (found - expected).norm().item() <= bound, name
    planted = found * (1 + 2**-11)  # the error of one rounding to float16
    assert (planted - expected).norm() > bound or not expected.any(), f"{name}: the bound hides a planted error"
