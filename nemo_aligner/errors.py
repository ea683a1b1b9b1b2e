"""Errors whose message tells the user what to do: fix the configuration or its files, or the source of the reward."""

import contextlib
from collections.abc import Iterator

PAUSED = 75  # the exit code of a run that has steps left: EX_TEMPFAIL of sysexits.h


class ConfigError(ValueError):
    """A mistake in the configuration or in a file it names. One line: the key or file, its value and the fix."""

    exit_code = 2


class CommandFailed(ConfigError):
    """A problem that the user can fix, found after the command has begun to change files."""

    exit_code = 1


class NotFinite(CommandFailed, FloatingPointError):
    """Gradients or weights are NaN or infinite. Raised on every rank."""


class OutputDisplaced(ConfigError):
    """The work is finished, but its output is at another path, because the one asked for was taken."""

    exit_code = 3


class PromptError(ConfigError):
    """Prompts could not be read in the middle of a run. Raised on every rank, though messages may differ."""


class RewardError(RuntimeError):
    """A reward could not be obtained. The message is one line and the same on every rank of the replica."""


class SamplingStopped(RewardError):
    """An endpoint has failed, or the token budget is spent. Ends a job as a failing reward does."""


class NoAnswer(Exception):
    """A server could not be reached, or did not answer in time."""


class BadAnswer(Exception):
    """A server answered with an error, or with an unexpected reply."""


def one_line(text: str, limit: int = 300) -> str:
    """`text` with runs of whitespace collapsed to one space, truncated to `limit` characters."""
    return _truncated(" ".join(text.split()), limit)


def quoted(text: str, limit: int = 300) -> str:
    """The user's `text` as a Python literal on one line, with its whitespace, truncated to `limit` characters."""
    return repr(_truncated(text, limit))


def _truncated(text: str, limit: int) -> str:
    return text if len(text) <= limit else text[: limit - 3] + "..."


@contextlib.contextmanager
def naming(where: str) -> Iterator[None]:
    """Prefix the message of a ConfigError with `where`, such as a config key and a path, unless that is empty."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}" if where else str(error)) from error
