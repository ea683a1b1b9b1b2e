"""Lists the torch optimizers that exist, so that a parameter is not updated by two of them.

Torch has global hooks for an optimizer's steps, but none for its construction, and the first step may come too late.
Removal: with a torch that has such a hook.
"""

import functools
import weakref
from typing import Any

import torch


@functools.cache
def live_optimizers() -> weakref.WeakSet[torch.optim.Optimizer]:
    """Return the set of the optimizers that have been built since the first call, and still exist."""
    optimizers: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
    add_param_group = torch.optim.Optimizer.add_param_group

    @functools.wraps(add_param_group)
    def add_and_record(optimizer: torch.optim.Optimizer, param_group: dict[str, Any]) -> None:
        add_param_group(optimizer, param_group)
        optimizers.add(optimizer)

    torch.optim.Optimizer.add_param_group = add_and_record  # type: ignore[method-assign, assignment]
    return optimizers
