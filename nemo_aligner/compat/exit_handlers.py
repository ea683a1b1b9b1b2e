"""Runs and clears `atexit` handlers in a worker, which ends by a signal and so skips Python's own exit.

Python has only private functions for this, up to 3.14. Removal: once `atexit` has public ones.
"""

import atexit
import multiprocessing.util


def run_exit_handlers() -> None:
    """Run all `atexit` handlers except the one of `multiprocessing`, which would wait for busy pools."""
    atexit.unregister(multiprocessing.util._exit_function)  # type: ignore[attr-defined]
    atexit._run_exitfuncs()


def clear_exit_handlers() -> None:
    atexit._clear()
