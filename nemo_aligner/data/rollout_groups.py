"""Reads the rollouts that a script passes back to the library: a list of them, or of groups as `sample` yields."""

import inspect
from collections.abc import Iterable
from typing import Any

from nemo_aligner.data.rollout import Rollout

type Rollouts = Iterable[Rollout | Iterable[Rollout]]


def as_lists(rollouts: Rollouts) -> list[Rollout | list[Rollout]]:
    """Return the rollouts in lists, with the groups that they had.

    Raises:
        TypeError: if an item is neither a rollout nor a group of them.
        ValueError: for a generator that has been used up, as it would pass for an empty batch.
    """
    if inspect.isgenerator(rollouts) and inspect.getgeneratorstate(rollouts) == inspect.GEN_CLOSED:
        raise ValueError("this iterator of rollouts is used up; keep them in a list, as in list(policy.sample(...))")
    if isinstance(rollouts, Rollout):
        raise TypeError("rollouts must be a list, even for a single one: [rollout]")
    return [item if isinstance(item, Rollout) else _group(item) for item in rollouts]


def _group(item: Any) -> list[Rollout]:
    group = list(item) if isinstance(item, Iterable) and not isinstance(item, str | dict) else [item]
    for member in group:
        if not isinstance(member, Rollout):
            raise TypeError(f"expected the rollouts of `sample` or groups of them, not {member!r:.60}")
    return group


def flattened(rollouts: Rollouts) -> list[Rollout]:
    """Return the rollouts in one list, group after group. The errors are those of `as_lists`."""
    groups = ([item] if isinstance(item, Rollout) else item for item in as_lists(rollouts))
    return [rollout for group in groups for rollout in group]
