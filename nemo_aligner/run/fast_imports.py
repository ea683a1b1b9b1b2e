"""Keeps the garbage collector away from the million objects that importing torch and NeMo creates."""

import contextlib
import gc
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def long_lived_objects() -> Iterator[None]:
    """Context manager: no collection runs within it, and no later one, nor the exit, visits what exists at its end."""
    if "nemo" in sys.modules:  # a program that calls a command has its own objects, which must stay collectable
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
