"""Which cases of a test `make test` runs; the others are marked `slow`, for `make test-slow`."""

import pytest

NEWEST_RELEASE = "7082314"  # its folder in tests/released


def slow_except(cases, *quick):
    assert set(quick) <= set(cases), quick
    return [pytest.param(case, marks=() if case in quick else pytest.mark.slow) for case in cases]
