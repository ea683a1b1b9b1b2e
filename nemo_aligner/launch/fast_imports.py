"""Keeps the garbage collector away from the million objects that importing torch and NeMo creates."""

import contextlib
import gc
from collections.abc import Iterator

_may_freeze = False


@contextlib.contextmanager
def freezing_imports() -> Iterator[None]:
    """Context manager in which `long_lived_objects` are frozen. Afterwards, all objects are finalized as usual."""
    global _may_freeze
    _may_freeze = True
    try:
        yield
    finally:
        _may_freeze = False
        gc.unfreeze()


@contextlib.contextmanager
def owning_the_process() -> Iterator[None]:
    """As `freezing_imports`, for all that a process does: its objects are not collected at its exit either.

    Not for a user's script, whose objects, such as files with buffered output, must be finalized.
    """
    try:
        with freezing_imports():
            yield
    finally:
        gc.freeze()


@contextlib.contextmanager
def long_lived_objects() -> Iterator[None]:
    """Context manager in which no collection runs. Within `freezing_imports`, later ones skip what exists then."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if _may_freeze:
            gc.freeze()
        if was_enabled:
            gc.enable()
