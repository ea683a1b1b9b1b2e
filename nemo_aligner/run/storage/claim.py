"""Locks the folder of a command's run or job, from its first check until it exits. Does not import torch."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

from nemo_aligner.common.disk import DISK_IS_FULL
from nemo_aligner.common.log import log
from nemo_aligner.distributed.launch.launcher import is_first_process
from nemo_aligner.errors import CommandFailed, ConfigError, OutputDisplaced
from nemo_aligner.run.storage.outputs import Outputs
from nemo_aligner.run.storage.run_lock import LOCK, lock_folder, name_holder


@contextlib.contextmanager
def explaining_a_full_disk(advice: str) -> Iterator[None]:
    """Turn a full-disk OSError within the context into `CommandFailed`, whose message ends with `advice`.

    `advice` follows the words "make room, and".
    """
    try:
        yield
    except OSError as error:
        if error.errno not in DISK_IS_FULL:
            raise
        raise CommandFailed(f"the disk is full; make room, and {advice}") from None


@contextlib.contextmanager
def failing(advice: str) -> Iterator[None]:
    """Turn a full disk or a `ConfigError` within the context into `CommandFailed`.

    It wraps work that has changed files, where a `ConfigError` no longer means that the command was rejected. An error
    with its own exit code is raised unchanged.

    Args:
        advice: follows "make room, and" in the message for a full disk.
    """
    try:
        with explaining_a_full_disk(advice):
            yield
    except ConfigError as error:
        if error.exit_code != ConfigError.exit_code:
            raise
        raise CommandFailed(*error.args) from error


def report_displaced(outputs: Outputs) -> None:
    """Raise OutputDisplaced if an output was written under another name, because its requested path was taken."""
    moves = [f"{path} is left as it is, and the result is in {place}" for path, place in outputs.displaced.items()]
    if moves:
        raise OutputDisplaced(f"the work is finished, but the output was changed or replaced: {'; '.join(moves)}")


class Claim:
    """Context manager that locks a folder. Unless `accept` is called, leaving it removes what entering has created.

    Only global rank 0 locks or writes anything.

    Args:
        record: the JSON file in which `outputs` records the files that the command has written.
        flag: the option that names the folder, for messages.

    Raises:
        ConfigError: on entering, if the folder cannot be created or another command is using it.
    """

    def __init__(self, folder: Path, record: Path, flag: str):
        self.folder, self._record, self._flag = folder, record, flag
        self.outputs = Outputs(record)
        self.is_accepted = False
        self._descriptor: int | None = None
        self._created: list[Path] = []

    def __enter__(self) -> Self:
        if is_first_process():
            lock = self.folder / LOCK
            self._created = [path for path in (lock, *lock.parents) if not os.path.lexists(path)]
            self._descriptor = lock_folder(self.folder, self._flag)
        self.outputs = Outputs(self._record)  # another command may have changed it until the lock was taken
        return self

    def claim_output(self, path: Path) -> None:
        """Reserve `path` as an output of this command, on rank 0.

        If an earlier invocation reserved `path` and its files have been changed or replaced since, warn that the result
        will be written next to it.

        Raises ConfigError if `path` cannot be written, or if it is taken and no earlier invocation has reserved it.
        """
        if is_first_process() and not self.outputs.claim(path):
            log.warning(f"{path} was changed or replaced, so it is kept; the new result will be written beside it")

    def accept(self) -> None:
        """Mark the command's checks as passed, so that it may change files and its folder is kept on exit.

        Rank 0 also writes this process's identity into the lock file, and saves the reserved output paths.
        """
        self.is_accepted = True
        if is_first_process():
            if self._descriptor is not None:
                name_holder(self._descriptor)
            self.outputs.save()

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        for path in () if self.is_accepted else self._created:
            with contextlib.suppress(OSError):  # someone else has put a file there
                path.rmdir() if path.is_dir() else path.unlink()
        if self._descriptor is not None:
            os.close(self._descriptor)
