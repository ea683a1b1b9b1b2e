"""One call of an OpenAI grader's `grade(sample, item)`. The sandbox imports this, so it needs only Python itself."""

import math
import sys
import traceback
from typing import Any

_LONGEST = 200  # characters of an error


class _MissingField(KeyError):
    """A key that the grader's code spells out is missing. `path` leads to it from "sample" or "item"."""

    path: list[str]


class _Watched(dict):
    """A dict that raises `_MissingField` for a missing key that is a string literal in the calling code.

    A computed key raises a plain KeyError, since it may come from a made-up answer.
    """

    def __init__(self, values: dict, path: list[str]):
        self._path = path
        for key, value in values.items():
            self[key] = _Watched(value, [*path, key]) if isinstance(value, dict) else value

    def __missing__(self, key: object) -> None:
        if not isinstance(key, str) or key not in sys._getframe(1).f_code.co_consts:
            raise KeyError(key)
        error = _MissingField(key)
        error.path = [*self._path, key]
        raise error


class GradeCall:
    """Holds the arguments of one call of `grade(sample, item)`, and turns its outcome into the fields of a `Grade`.

    Args:
        is_dry_run: watch for missing keys. Real calls get plain dicts, since graders may compare types.
    """

    def __init__(self, sample: dict | None, item: dict, is_dry_run: bool):
        self.sample = _Watched(sample, ["sample"]) if is_dry_run and sample else sample
        self.item = _Watched(item, ["item"]) if is_dry_run else item

    def returned(self, value: Any) -> dict[str, Any]:
        """Turn the return value of a user's `grade` into a dict: a score if it is a finite number, else an error."""
        is_number = hasattr(value, "__float__") and getattr(value, "ndim", 0) == 0
        if is_number and abs(score := float(value)) < 3e38:  # the range of float32; NaN fails too
            return {"score": score}
        cause = "answer" if value is None or (is_number and not math.isfinite(value)) else "code"
        shown = value if is_number or value is None else f"a {type(value).__name__}"
        remedy = "; a function for batches names its parameters prompts and responses" if type(value) is list else ""
        return {"error": f"grade returned {shown}, which is not a finite number{remedy}", "cause": cause}

    def raised(self, error: BaseException) -> dict[str, Any]:
        """Turn the exception that a user's `grade` raised into a dict: the error, its cause and any missing key."""
        missing = error.path if isinstance(error, _MissingField) else []
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)][1:]
        runs_the_answer = any({"exec", "eval"} & {*frame.f_code.co_names} for frame in _own(frames))
        is_mistake = isinstance(error, (NameError, ImportError, TypeError, AttributeError))
        # An answer without the expected form leaves a variable unset, or None.
        is_mistake &= not (runs_the_answer or isinstance(error, UnboundLocalError) or "NoneType" in str(error))
        cause = "type" if isinstance(error, (TypeError, AttributeError)) else "code"
        return {"error": f"grade {described(error)}", "cause": cause if is_mistake else "answer", "missing": missing}


def _own(frames: list[Any]) -> list[Any]:
    """Return the frames that belong to the grader's own file, which is the file of the first frame."""
    return [frame for frame in frames if frame.f_code.co_filename == frames[0].f_code.co_filename]


def described(error: BaseException) -> str:
    """Return a description of a grader's exception, with its line number and, for a missing package, the remedy."""
    lines = dict([*traceback.walk_tb(error.__traceback__)][1:])
    place = "".join(f" in line {lines[frame]}" for frame in _own([*lines])[-1:])
    remedy = "; install that package" if isinstance(error, ModuleNotFoundError) else ""
    kind = KeyError if isinstance(error, _MissingField) else type(error)
    return f"raised {kind.__name__}{place}: {' '.join(str(error).split())[:_LONGEST]}{remedy}"
