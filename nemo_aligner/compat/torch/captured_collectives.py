"""NCCL cannot destroy a communicator while a CUDA graph that has captured its collectives lives: it waits forever.

Removal: with a torch that destroys such graphs with their process group.
"""

import atexit
import functools
from collections.abc import Callable

from torch.distributed import ProcessGroup

IS_TOLD_OF_SHUTDOWN = hasattr(ProcessGroup, "shutdown")  # from torch 2.7 on


@functools.cache
def before_shutdown(drop_graphs: Callable[[], None]) -> None:
    """Have it called before any process group is destroyed, and before the process ends."""
    if not IS_TOLD_OF_SHUTDOWN:
        return
    shut_down = ProcessGroup.shutdown

    def shut_down_without_graphs(group: ProcessGroup) -> None:
        drop_graphs()
        shut_down(group)

    ProcessGroup.shutdown = shut_down_without_graphs
    atexit.register(drop_graphs)
