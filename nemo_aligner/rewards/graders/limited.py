"""Time and memory limits for grading an answer, which may be a huge power or make a pattern backtrack without end."""

import contextlib
import resource
import signal
from collections.abc import Callable, Sequence

import psutil

from nemo_aligner.workers.failure import Failure
from nemo_aligner.workers.pool import WorkerPool
from nemo_aligner.workers.service import Service

_SECONDS = 5.0  # of CPU time
_WAIT = 60.0  # seconds of wall time, for a busy machine
_MEMORY = 4 * 2**30  # bytes of address space, in addition to what this process has


def judge_each(judge: Callable[..., float], rows: Sequence[tuple]) -> list[float]:
    """`judge(*row)` for each row, in a fork of this process; 0 for a row that exceeds a limit or crashes it."""
    values, worker = [], None
    with contextlib.closing(WorkerPool(_LimitedGrader(judge, rows))) as pool:
        for index in range(len(rows)):
            if worker is None or not worker.is_alive:
                worker = pool.fork()
            value = pool.call(worker, "grade", index, timeout_s=_WAIT)
            if isinstance(value, Exception):
                raise value
            values.append(0.0 if isinstance(value, Failure) else value)
    return values


class _LimitedGrader(Service):
    def __init__(self, judge: Callable[..., float], rows: Sequence[tuple]):
        self._judge, self._rows, self._has_limits = judge, rows, False

    def grade(self, index: int) -> float | Exception:
        if not self._has_limits:
            signal.signal(signal.SIGPROF, signal.SIG_DFL)  # ends the process even inside one long computation
            memory = psutil.Process().memory_info().vms + _MEMORY
            resource.setrlimit(resource.RLIMIT_AS, (memory, memory))
            self._has_limits = True
        signal.setitimer(signal.ITIMER_PROF, _SECONDS)
        try:
            return self._judge(*self._rows[index])
        except (MemoryError, RecursionError):
            return 0.0
        except Exception as error:
            return error
