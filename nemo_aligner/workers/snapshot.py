"""Runs a task in a fork of a worker process, so that the task changes nothing in the worker's memory."""

import contextlib
import multiprocessing
import os
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Generic, TypeVar

Result = TypeVar("Result")


class SnapshotError(Exception):
    """The fork could not start, or its task raised an exception, crashed or returned what cannot be pickled."""


def open_resources() -> set[str]:
    """Return names for this process's threads and open file descriptors.

    A fork lacks the threads and shares the descriptors, so code that depends on either cannot run in one.
    """
    # The descriptor that lists the folder is closed again before `lexists` is called.
    descriptors = [f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd")]
    return {*filter(os.path.lexists, descriptors), *os.listdir("/proc/self/task")}


class Snapshot(Generic[Result]):
    """A fork of this process that runs `task` when `result` is called. Its output is discarded.

    Use it as a context manager, whose end kills the fork. Creating it can raise SnapshotError.
    """

    def __init__(self, task: Callable[[], Result]):
        self._connection, other_end = multiprocessing.Pipe()
        self._process = multiprocessing.get_context("fork").Process(target=_run_on_request, args=(task, other_end))
        with other_end:
            try:
                self._process.start()
            except (OSError, AssertionError) as error:  # multiprocessing asserts that this process is no daemon
                raise SnapshotError from error

    def result(self) -> Result:
        """Run the task on the state that this process had when the snapshot was made. Raises SnapshotError."""
        try:
            self._connection.send(None)
            return self._connection.recv()
        except Exception as error:  # unpickling a user's value can raise anything
            raise SnapshotError from error

    def __enter__(self) -> "Snapshot[Result]":
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.join()
        self._process.close()
        self._connection.close()


def _run_on_request(task: Callable[[], object], connection: Connection) -> None:
    nowhere = os.open(os.devnull, os.O_WRONLY)
    for stream in (1, 2):
        os.dup2(nowhere, stream)
    # Closing the connection reports a failure, also if the task has left a thread that keeps the process alive.
    with contextlib.closing(connection):
        os.register_at_fork(after_in_child=connection.close)
        connection.recv()
        connection.send(task())
