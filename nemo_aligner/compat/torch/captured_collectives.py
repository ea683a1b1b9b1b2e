"""Frees CUDA graphs with captured collectives before their process group is destroyed.

NCCL cannot destroy a communicator while a CUDA graph that has captured its collectives exists: it waits forever.

Removal: with a torch that destroys such graphs with their process group.
"""

import atexit
import functools
from collections.abc import Callable

from torch.distributed import ProcessGroup


@functools.cache
def before_shutdown(drop_graphs: Callable[[], None]) -> None:
    """Register `drop_graphs` to be called before any process group is destroyed, and before the process exits."""
    shut_down = ProcessGroup.shutdown

    def shut_down_without_graphs(group: ProcessGroup) -> None:
        drop_graphs()
        shut_down(group)

    ProcessGroup.shutdown = shut_down_without_graphs
    atexit.register(drop_graphs)
