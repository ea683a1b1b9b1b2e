"""Keeps an unfinished iterator of `policy.sample` from sharing the engine and its settings with a later call."""

from collections import deque
from collections.abc import Generator, Iterator
from typing import Any


class SampleCalls:
    """Lets one call at a time sample. A later call first finishes the earlier one, whose results are kept."""

    def __init__(self) -> None:
        self._open: tuple[Any, deque] | None = None

    def finish_earlier(self) -> None:
        """Sample what an unfinished iterator has left, unless that iterator is the caller."""
        if self._open is None or self._open[0].gi_running:
            return
        earlier, waiting = self._open
        try:
            waiting.extend(earlier)
        except BaseException as error:
            waiting.append(error)
            raise

    def one_at_a_time(self, results: Generator[Any, None, None]) -> Iterator:
        """Yield the results of a call. An error while a later call finishes them is raised in both."""
        self.finish_earlier()
        self._open = own = (results, deque[Any]())
        try:
            yield from results
            for result in own[1]:
                if isinstance(result, BaseException):
                    raise RuntimeError("a later call was finishing this iterator, and failed; sample again") from result
                yield result
        finally:
            self._open = None if self._open is own else self._open
