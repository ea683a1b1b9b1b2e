"""Keeps the garbage collector away from the million objects that importing torch and NeMo creates."""

import atexit
import contextlib
import gc
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def long_lived_objects() -> Iterator[None]:
    """Context manager: no collection runs within it, and no later one visits what exists at its end.

    The collections at the exit of the process visit nothing.
    """
    if "nemo" in sys.modules:  # a program that calls a command has its own objects, which must stay collectable
        yield
        return
    atexit.register(gc.freeze)  # training unfreezes all objects when it ends
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
