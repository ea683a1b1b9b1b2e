"""Lets the processes that a user's code starts have that code at once, as they have a script's."""

import multiprocessing
import sys

_preloaded = ["__main__"]


def share_with_children(module: str | None) -> None:
    """Make the processes that `multiprocessing` starts from here inherit a module, so that none imports it again.

    From Python 3.14 on, they are forks of a server that has imported only the main program. A child that imported the
    module itself would spend its time limit on that.

    Args:
        module: its name; None for code that no other process can import, which only a fork of this one has.
    """
    if module is not None:
        _preloaded.append(module)
        multiprocessing.set_forkserver_preload(_preloaded)
    elif multiprocessing.get_start_method(allow_none=True) is None and sys.version_info >= (3, 14):
        multiprocessing.set_start_method("fork")
