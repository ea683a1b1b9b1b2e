"""Pickles a function or class that a program has defined, so that another process can use it."""

import contextlib
import inspect
import io
from collections.abc import Mapping
from types import CodeType
from typing import Any, get_type_hints

import cloudpickle


class _Pickler(cloudpickle.Pickler):
    def __init__(self, file: io.BytesIO, codes: list[CodeType]):
        super().__init__(file)
        self._codes = codes

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, CodeType):
            self._codes.append(value)
        return super().reducer_override(value)


def pickled(given: object, codes: list[CodeType] | None = None) -> bytes:
    """Return the pickle of a reward, a tool, an environment or a dict of environments, with the variables it uses.

    The code objects in it are appended to `codes`.
    """
    for factory in given.values() if isinstance(given, Mapping) else [given]:
        _resolve_annotations(getattr(factory, "func", factory))
    _Pickler(file := io.BytesIO(), [] if codes is None else codes).dump(given)
    return file.getvalue()


def _resolve_annotations(given: object) -> None:
    """Replace the string annotations of a function, or of a class's methods, with the evaluated types, in place.

    This must precede pickling, because the names in such strings are not pickled with a function.
    """
    for each in vars(given).values() if inspect.isclass(given) else [given]:
        if inspect.isfunction(each):
            with contextlib.suppress(Exception):  # the worker reports it, with the tool's name
                each.__annotations__ = get_type_hints(each, include_extras=True)
