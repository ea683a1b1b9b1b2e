"""Detects that a reward function puts an opening reasoning tag before a response that already begins with one."""

import contextlib
import inspect
import itertools
import re
import sys
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from nemo_aligner.rewards.texts import Answer
from nemo_aligner.workers.service import LIFELINE_THREAD

DOUBLES_TAG = "doubles_opening_tag"  # the name under which the call's value reports a doubled tag
_MAX_EVENTS = 100_000  # calls and returns; this limits the delay to a fraction of a second


@contextlib.contextmanager
def watch_for_doubled_tag(response: Answer, prompt: str, report: Callable[[], None]) -> Iterator[None]:
    """Call `report` if code within the block puts a second opening reasoning tag (`<think>`) before `response`.

    A profile function looks for such a text in local variables and arguments. Watching slows code down and keeps local
    objects alive, so a score from within the block must never be a reward. It ends without a report if another thread
    runs, or if the reward function joins the prompt and the response, since any part of that text may have both tags.
    It misses a text that goes straight to compiled code, as in `pattern.match(f"<think>{x}")`, and does nothing while a
    profiler is running.
    """
    if sys.getprofile():
        yield
        return
    tag, start = re.escape(response.opening_tag.strip()), re.escape(response.source[0].block.strip()[:20])
    doubled, events = re.compile(rf"({tag})\s*{tag}\s*{start}"), itertools.count()

    def inspect_frame(frame: FrameType, event: str, argument: object) -> None:
        if next(events) == _MAX_EVENTS or _has_other_threads():
            sys.setprofile(None)
        elif frame.f_code.co_flags & inspect.CO_OPTIMIZED:  # the namespace of a class may be any object
            owner = getattr(argument, "__self__", None) if event == "c_call" else None  # as in f"<think>{x}".count(...)
            values: list[Any] = [owner, *frame.f_locals.values()]
            # isinstance would make a lazy proxy load its target.
            if matches := [match for x in values if issubclass(type(x), str) and (match := doubled.search(x))]:
                sys.setprofile(None)
                if not any(each.string.endswith(prompt.strip(), 0, each.end(1)) for each in matches):
                    report()

    sys.setprofile(inspect_frame)
    try:
        yield
    finally:
        sys.setprofile(None)


def _has_other_threads() -> bool:
    """Return whether another thread may run a user's code.

    Before Python 3.13, a profile function writes a frame's variables back, which undoes that thread's assignments.
    """
    return sum(each.name != LIFELINE_THREAD for each in threading.enumerate()) > 1
