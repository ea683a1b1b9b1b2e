"""Detects that a reward function puts an opening reasoning tag before a response that already begins with one."""

import contextlib
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from types import FrameType

DOUBLES_TAG = "doubles_opening_tag"  # the name under which a call's value reports it
STEP = " Let me check this step again."  # made-up reasoning repeats these six words


@contextlib.contextmanager
def watch_for_doubled_tag(tag: str, report: Callable[[], None]) -> Iterator[None]:
    """Call `report` if, within the block, a local variable or argument has `tag` twice before the made-up reasoning.

    It does not see other threads, or a text that goes straight to compiled code, as in `pattern.match(f"<think>{x}")`.
    It makes Python code several times slower, and does nothing while a profiler is running.
    """
    doubled = re.compile(rf"{re.escape(tag.strip())}\s*" * 2 + re.escape(STEP.strip()))

    def inspect_frame(frame: FrameType, event: str, argument: object) -> None:
        if frame.f_code.co_flags & inspect.CO_OPTIMIZED:  # the namespace of a class may be any object
            # isinstance would make a lazy proxy load its target.
            texts = (each for each in list(frame.f_locals.values()) if issubclass(type(each), str))
            if any(map(doubled.search, texts)):
                sys.setprofile(None)
                report()

    if sys.getprofile() is not None:
        yield
        return
    sys.setprofile(inspect_frame)
    try:
        yield
    finally:
        sys.setprofile(None)
