"""Calls a reward function with one list of texts, in its own process or in a fork, and records the outcome."""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any

from nemo_aligner.endpoints.refusals import verdict_on
from nemo_aligner.workers.snapshot import Snapshot

Call = Callable[[list[str]], Any]  # from an entry of `responses` for each rollout to the function's value


@dataclass(frozen=True)
class Outcome:
    """The result of one call of a reward function. An exception is kept, as it may be a way to reject the texts.

    Attributes:
        scores: one for each text; None where the function gave no number.
    """

    value: Any
    error: BaseException | None
    scores: list[float | None]
    seconds: float

    def result(self) -> Any:
        """Return the function's value, or raise its exception."""
        if self.error is not None:
            raise self.error
        return self.value


def attempt(call: Call, texts: list[str]) -> Outcome:
    """Call a reward function with `texts`, and record its value or exception.

    Raises:
        Exception: that of a busy or refusing service, which says nothing about the texts.
    """
    value, failure, started = None, None, time.perf_counter()
    try:
        value = call(list(texts))
    except (Exception, SystemExit) as error:
        if verdict_on(error) is not None:
            raise
        failure = error
    seconds = time.perf_counter() - started
    values = value.tolist() if value is not None and getattr(value, "ndim", None) == 1 else value
    if not (isinstance(values, (list, tuple)) and len(values) == len(texts)):
        values = [None] * len(texts)
    return Outcome(value, failure, [_score_in(each) for each in values], seconds)


def attempt_in_fork(call: Call, texts: list[str]) -> Outcome:
    """Run `attempt` in a fork. An exception is kept only as text, since many cannot be unpickled.

    Raises:
        SnapshotError: if `attempt` raises, or the function's value cannot be pickled.
    """

    def task() -> Outcome:
        outcome = attempt(call, texts)
        return outcome if outcome.error is None else replace(outcome, error=RuntimeError(repr(outcome.error)))

    with Snapshot(task) as snapshot:
        return snapshot.result()


def _score_in(value: Any) -> float | None:
    """Return the number in what a function has returned for one response; None if it has no finite one."""
    value = value.get("score") if isinstance(value, Mapping) else value
    value = value.item() if hasattr(value, "shape") and math.prod(value.shape) == 1 else value
    return float(value) if isinstance(value, Real) and math.isfinite(value) else None
