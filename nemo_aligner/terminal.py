"""What the user of a run sees of it: our notes and warnings, and a line of progress that no other line tears."""

import contextlib
import logging
import os
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from datetime import timedelta

from rich.console import Console
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from rich.spinner import Spinner
from rich.text import Text

from nemo_aligner.log import NOTE

# What a cell of a notebook starts has a terminal that erases nothing: the rests of a progress line would stay there.
_IS_TERMINAL = False if "JPY_PARENT_PID" in os.environ else None  # None: to be found out
# no markup, as paths may have [brackets]
console = Console(stderr=True, highlight=False, markup=False, force_terminal=_IS_TERMINAL)
_REFRESH_S = 0.5
_FIRST_LINE_S, _LINE_EVERY_S = 10.0, 30.0
_STYLES = {logging.WARNING: "yellow", logging.ERROR: "red"}
# While rich starts or stops a live display, the line is on screen but the streams are not redirected.
_REDIRECTION_LOCK = threading.RLock()  # reentrant, as garbage collection may end a `counting` generator in any thread


def write_lines(stream: str, lines: str) -> None:
    """Write whole lines to `sys.stdout` or `sys.stderr`, by name, from any thread, above a spinner or progress bar."""
    with _REDIRECTION_LOCK:
        getattr(sys, stream).write(lines)


@contextlib.contextmanager
def _showing(display: Live | Progress) -> Iterator[None]:
    with _REDIRECTION_LOCK:
        display.__enter__()
    try:
        yield
    finally:
        with _REDIRECTION_LOCK:
            display.__exit__(None, None, None)


class Heartbeat:
    """Prints progress as plain lines, at most one every `_LINE_EVERY_S` seconds, if the output is not a terminal."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._due_at = self._started + min(_FIRST_LINE_S, _LINE_EVERY_S)

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self._due_at and not console.is_terminal

    def say(self, what: str, seconds_left: float | None = None) -> None:
        if self.is_due:
            now = time.monotonic()
            self._due_at = now + _LINE_EVERY_S
            what += f"; about {duration_in_words(seconds_left)} left" if seconds_left and seconds_left >= 1 else ""
            console.print(f"{'':11}[{timedelta(seconds=round(now - self._started))}] {what}", soft_wrap=True)


def duration_in_words(seconds: float) -> str:
    """An estimate, such as "40 s", "12 min" or "3.5 h"."""
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 90 * 60 else f"{seconds / 3600:,.1f} h"


def counting(items: Iterable, what: str, total: int | None = None) -> Iterable:
    """The items, with their progress as a bar on a terminal, and as lines in a file."""
    columns = (TextColumn("{task.description}", markup=False), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    heartbeat, started = Heartbeat(), time.monotonic()
    progress = Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
    with _showing(progress):
        for done, item in enumerate(progress.track(items, total, description=what)):
            if heartbeat.is_due:
                left = (time.monotonic() - started) * (total - done) / done if total and done else None
                heartbeat.say(f"{what}: {done:,}" + ("" if total is None else f" of {total:,}"), left)
            yield item


@contextlib.contextmanager
def waiting(what: str) -> Iterator[None]:
    """Context manager that says what takes its time: a spinner on a terminal, and lines in a file."""
    heartbeat, is_over = Heartbeat(), threading.Event()
    spinner = Spinner("dots", Text(what), style="status.spinner")

    def beat() -> None:
        while not is_over.wait(1.0):
            heartbeat.say(what)

    thread = threading.Thread(target=beat, daemon=True)
    thread.start()
    try:
        with _showing(Live(spinner, console=console, transient=True, refresh_per_second=12.5)):
            yield
    finally:
        is_over.set()
        thread.join()


class _OnTerminal(logging.Handler):
    """Writes messages without when and where: those are in the log files."""

    def emit(self, record: logging.LogRecord) -> None:
        # the terminal breaks long lines, not we: in a file a message is one line, and a command can be copied
        shown_on = Console(stderr=True) if hasattr(record, "is_of_this_rank") and console.quiet else console
        shown_on.print(Text(self.format(record), _STYLES.get(record.levelno, "")), soft_wrap=True)


ON_TERMINAL = _OnTerminal(NOTE)


class ProgressLine:
    """The last line of a terminal while a run goes on: steps done, time left, and what is going on.

    Whatever is printed meanwhile appears above it. It has no thread, whose locks a forked process could inherit, so it
    is drawn by its methods. If the output is redirected, it is printed as a line now and then.
    """

    def __init__(self, is_shown: bool, unit: str = "step"):
        self._unit, self._heartbeat = unit, Heartbeat() if is_shown else None
        self._progress = Progress(
            TextColumn(unit + " {task.completed}{task.fields[of_total]}"),
            BarColumn(bar_width=20),
            TimeRemainingColumn(),
            TextColumn("left   {task.description}", markup=False),
            console=console,
            transient=True,
            auto_refresh=False,
            redirect_stdout=sys.stdout is not None and sys.stdout.isatty(),
            speed_estimate_period=float("inf"),  # a step may take hours
            disable=not (is_shown and console.is_terminal),
        )
        self._task = self._progress.add_task("", total=None, of_total="")
        self._drawn_at = 0.0

    @contextlib.contextmanager
    def running(self, total: int | None, completed: int) -> Iterator[None]:
        """Context manager in which the line is on the terminal. `total`: None if it is not known yet."""
        self._progress.reset(self._task, completed=completed)
        self.advance(0, total)  # from here on the time is taken
        with _showing(self._progress):
            console.show_cursor(True)  # a process that is killed would leave it hidden
            yield

    def say(self, what: str) -> None:
        """Tell what is going on within a step."""
        self._progress.update(self._task, description=what, refresh=True)
        if self._heartbeat is not None:
            (task,) = self._progress.tasks
            self._heartbeat.say(
                f"{self._unit} {task.completed:.0f}{task.fields['of_total']} done; {what}", task.time_remaining
            )

    def advance(self, count: int = 1, total: int | None = None) -> None:
        """That many more steps are done, of a new `total` if one is given."""
        if total is not None:
            (task,) = self._progress.tasks
            task.total, task.fields["of_total"] = total, f" of {total}"  # `update` would discard the measured speed
        self._progress.advance(self._task, count)

    def refresh(self) -> None:
        """To be called often: keeps the time left up to date."""
        if time.monotonic() - self._drawn_at > _REFRESH_S:
            self._progress.refresh()
            self._drawn_at = time.monotonic()
