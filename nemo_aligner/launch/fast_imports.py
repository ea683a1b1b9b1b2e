"""Keeps the garbage collector away from the million objects that importing torch and NeMo creates."""

import contextlib
import gc
from collections.abc import Iterator

_owns_process = False


@contextlib.contextmanager
def owning_the_process() -> Iterator[None]:
    """Context manager for all that a process does: its objects may be frozen, and are not collected at its exit.

    A program that calls a command has its own objects, such as files with buffered output, which must be finalized.
    """
    global _owns_process
    _owns_process = True
    try:
        yield
    finally:
        _owns_process = False
        gc.freeze()


@contextlib.contextmanager
def long_lived_objects() -> Iterator[None]:
    """Context manager in which no collection runs. Within `owning_the_process`, later ones skip what exists then."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if _owns_process:
            gc.freeze()
        if was_enabled:
            gc.enable()
