"""Decides how many rows a result may lack, for all commands and for a run's validation."""

import math

from nemo_aligner.errors import RewardError


def are_too_many(num_missing: int, total: int) -> bool:
    """Return whether a result lacks more than 1 % of its `total` rows, rounded up, or all of them.

    For example, 1 of 60 rows may be missing, and 2 of 101.
    """
    return num_missing > math.ceil(total / 100) or 0 < total <= num_missing


def check_coverage(num_missing: int, total: int, problem: str, unit: str = "prompts") -> None:
    """Raise RewardError if too many of `total` rows are missing in a result; `problem` follows their count."""
    if are_too_many(num_missing, total):
        raise RewardError(f"{num_missing:,} of {total:,} {unit} {problem}")
