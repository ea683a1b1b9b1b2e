"""Decides which responses have failed when no threshold is given. Imports neither torch nor NeMo."""

import math
from collections.abc import Collection, Iterable
from typing import Literal

import numpy as np

SELECTED_WITH = "min_reward"  # a column of SFT examples, none of which has failed
SkipFailed = bool | Literal["binary"]


def passing_threshold(rewards: Iterable[float | None], rule: SkipFailed = True) -> float | None:
    """Return the lowest reward that is no failure, for a step or a file that has no threshold.

    A response has failed if it has the lowest reward, unless all rewards are equal and positive. For example, the
    result is 0.5 for the rewards 0, 0.5 and 1. It is 1 if all rewards are 0 or all are -1, and 0.7 if all are 0.7.
    None and NaN are ignored, and the result is None if there is no other reward. With the `rule` "binary", it is also
    None unless all rewards are 0 or 1.
    """
    scored = {reward for reward in rewards if reward is not None and not math.isnan(reward)}
    if not scored or (rule == "binary" and not scored <= {0, 1}):
        return None
    lowest = min(scored)
    # `Acceptance` compares in float32, where the next reward may equal the lowest.
    higher = (reward for reward in sorted(scored) if np.float32(reward) > np.float32(lowest))
    return next(higher, lowest if lowest > 0 else 1.0)


def has_failures(rewards: Collection[float | None]) -> bool:
    """Return whether one of the rewards is below their `passing_threshold`."""
    threshold = passing_threshold(rewards)
    return threshold is not None and any(reward is not None and reward < threshold for reward in rewards)
