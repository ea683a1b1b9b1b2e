"""Detects that a reward function puts an opening reasoning tag before a response that already begins with one."""

import contextlib
import inspect
import itertools
import re
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import Any

from nemo_aligner.rewards.functions.texts import Answer

WATCHED = "watched"  # an extra column: the responses whose tag is watched during the call
DOUBLES_TAG = "doubles_opening_tag"  # the name under which the call's value reports a doubled tag
_MAX_EVENTS = 100_000  # calls and returns; this limits the delay to a fraction of a second


@contextlib.contextmanager
def watch_for_doubled_tag(
    responses: Sequence[Answer], prompts: Sequence[str], report: Callable[[], None]
) -> Iterator[None]:
    """Call `report` if, within the block, a local variable or argument has a response with a second opening tag.

    Watching ends without a report once the function joins one of the `prompts` and a response, since any part of that
    text may have both tags. Threads that began earlier are not seen, nor is a text that goes straight to compiled code,
    as in `pattern.match(f"<think>{x}")`. Nothing is watched without responses, or while a profiler is running.
    """
    if not responses or sys.getprofile() or threading.getprofile():
        yield
        return
    tag, events = re.escape(responses[0].opening_tag.strip()), itertools.count()
    starts = "|".join({re.escape(each.source[0].block.strip()[:20]) for each in responses})
    doubled, endings = re.compile(rf"({tag})\s*{tag}\s*(?:{starts})"), tuple({each.strip() for each in prompts} - {""})

    def inspect_frame(frame: FrameType, event: str, argument: object) -> None:
        is_function = frame.f_code.co_flags & inspect.CO_OPTIMIZED  # the namespace of a class may be any object
        owner = getattr(argument, "__self__", None) if event == "c_call" else None  # as in f"<think>{x}".count(...)
        values: list[Any] = [owner, *frame.f_locals.values()] if is_function else []
        # isinstance would make a lazy proxy load its target.
        matches = [match for each in values if issubclass(type(each), str) and (match := doubled.search(each))]
        if matches or next(events) >= _MAX_EVENTS:
            sys.setprofile(None)
        if matches and not any(each.string.endswith(endings, 0, each.end(1)) for each in matches):
            report()

    threading.setprofile(inspect_frame)
    sys.setprofile(inspect_frame)
    try:
        yield
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
        events = itertools.count(_MAX_EVENTS)  # this ends the watch in threads that are still running


def has_doubled(value: Any) -> bool:
    """Return whether the value of a watched call reports that the function has doubled the opening tag."""
    return isinstance(value, list) and any(isinstance(each, dict) and DOUBLES_TAG in each for each in value)
