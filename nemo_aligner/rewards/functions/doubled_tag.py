"""Detects that a reward function puts an opening reasoning tag before a response that already begins with one."""

import contextlib
import inspect
import itertools
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import cast

from nemo_aligner.rewards.functions.texts import Answer

WATCHED = "watched"  # an extra column: the responses whose tag is watched during the call
DOUBLES_TAG = "doubles_opening_tag"  # the name under which the call's value reports a doubled tag
_MAX_EVENTS = 100_000  # calls and returns; this limits the delay to a fraction of a second


@contextlib.contextmanager
def watch_for_doubled_tag(
    responses: Sequence[Answer], prompts: Sequence[str], report: Callable[[], None]
) -> Iterator[None]:
    """Call `report` if, within the block, a local variable or argument has a response with a second opening tag.

    A tag at the end of one of the `prompts` does not count, since the function has not added it. Other threads are not
    seen, nor is a text that goes straight to compiled code, as in `pattern.match(f"<think>{x}")`. Nothing is watched
    without responses, or while a profiler is running.
    """
    if not responses or sys.getprofile() is not None:
        yield
        return
    tag, events = re.escape(responses[0].opening_tag.strip()), itertools.count()
    starts = "|".join({re.escape(each.source[0].block.strip()[:20]) for each in responses})
    doubled, endings = re.compile(rf"({tag})\s*{tag}\s*(?:{starts})"), tuple({each.strip() for each in prompts} - {""})

    def is_doubled(value: object) -> bool:
        # isinstance would make a lazy proxy load its target.
        match = issubclass(type(value), str) and doubled.search(cast(str, value))
        return bool(match and not match.string.endswith(endings, 0, match.end(1)))

    def inspect_frame(frame: FrameType, event: str, argument: object) -> None:
        is_function = frame.f_code.co_flags & inspect.CO_OPTIMIZED  # the namespace of a class may be any object
        owner = getattr(argument, "__self__", None) if event == "c_call" else None  # as in f"<think>{x}".count(...)
        if is_function and any(map(is_doubled, [owner, *frame.f_locals.values()])):
            sys.setprofile(None)
            report()
        elif next(events) == _MAX_EVENTS:
            sys.setprofile(None)

    sys.setprofile(inspect_frame)
    try:
        yield
    finally:
        sys.setprofile(None)
