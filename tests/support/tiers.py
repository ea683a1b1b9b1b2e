"""Which cases of a test `make test` runs; the others are marked `slow`, or also `exhaustive`."""

import functools
import re
from pathlib import Path

import pytest

NEWEST_RELEASE = "4cc7dc1e"  # its folder in tests/released


def slow_except(cases, *quick):
    assert set(quick) <= set(cases), quick
    return [pytest.param(case, marks=() if case in quick else pytest.mark.slow) for case in cases]


@functools.cache
def exhaustive_patterns() -> list[str]:
    lines = (Path(__file__).parents[1] / "exhaustive.txt").read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def is_exhaustive(item) -> bool:
    is_slow = item.get_closest_marker("slow") is not None
    return is_slow and any(re.match(f"tests/{pattern}", item.nodeid) for pattern in exhaustive_patterns())
