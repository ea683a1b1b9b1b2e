"""The result of a call into user code that produced no value."""

import sysconfig
import traceback
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from nemo_aligner.errors import one_line


@dataclass(frozen=True)
class Failure:
    """Returned in place of a value. `retry.py` defines what happens next for each kind.

    Attributes:
        kind: "error": a bug in the user's code. "lost": the worker hung or crashed. "busy": a service may accept the
            request later. "rejected": this input cannot be processed, though others can.
        reason: continues a sentence about the code that failed, as in "took longer than 60 s".
        retry_after_s: the delay that a busy service asked for.
        is_server_error: the service answered with HTTP 500, which this input may have caused.
    """

    kind: Literal["error", "lost", "busy", "rejected"]
    reason: str
    retry_after_s: float = 0.0
    is_server_error: bool = False


def failed(result: object, *kinds: str) -> bool:
    """Return whether `result` is a `Failure` of one of these kinds."""
    return isinstance(result, Failure) and result.kind in kinds


def describe(error: BaseException) -> str:
    """Return an exception as one line, "raised TypeName: message", for the reason of a `Failure`."""
    return one_line(f"raised {type(error).__name__}: {error}")


def location(error: BaseException) -> str:
    """Return the traceback's innermost line in the user's own files, as " (file.py, line 3)"; "" if there is none."""
    libraries = (sysconfig.get_path("stdlib"), str(Path(__file__).parents[1]))
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if not frame.filename.startswith(libraries) and "site-packages" not in frame.filename
    ]
    return f" ({Path(frames[-1].filename).name}, line {frames[-1].lineno})" if frames else ""
