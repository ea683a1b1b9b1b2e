"""Tells whether a Python object prints as its value, as a date does, or as a description for debugging."""

import re
from collections import UserString
from collections.abc import Collection, Sized
from types import SimpleNamespace

import numpy as np

SCALARS = (str, bytes, int, float, np.number, np.bool_, np.datetime64)
_GENERIC_TEXT = ("enum", "pydantic.main", "pydantic.v1.utils")  # the modules whose `__str__` lists names or fields
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+(?=[>;])")
# Python's two conventions for a description: `<...>`, which here excludes XML, and a call of the class.
_IN_ANGLE_BRACKETS = re.compile(r"<(?!.*(?:</|/>))(?P<name>\w*).*>", re.DOTALL)
_CALL = re.compile(r"(?:[\w.<>]*\.)?(?P<name>\w+)\((?P<keyword>\w+=)?.*\)", re.DOTALL)


def has_own_text(value: object) -> bool:
    """Return whether `str(value)` is the object's value, and not a description or a printed container.

    This is false for arrays, and for the types that JSON has a form for, including their subclasses.
    """
    kind = type(value)
    if isinstance(value, (dict, list, tuple, *SCALARS)) or kind is SimpleNamespace:
        return False
    if isinstance(value, UserString) or any(base.__module__.startswith("sympy.") for base in kind.__mro__):
        return True  # SymPy also reads its printed sets and matrices back
    is_array = (hasattr(kind, "shape") and isinstance(value, Sized)) or hasattr(kind, "as_py")
    if is_array or getattr(kind.__str__, "__module__", None) in _GENERIC_TEXT:
        return False
    return not _is_description(value, str(value))


def description_of(value: object) -> str:
    """Return an object's printed text without its memory address, which differs in each process."""
    return f"<{len(value)} bytes>" if isinstance(value, bytes) else _ADDRESS.sub("", str(value))


def _is_description(value: object, text: str) -> bool:
    """Return whether `text` describes the object. A text from `__str__` must show that more clearly than a `repr`."""
    kind = type(value)
    is_repr, names = kind.__str__ in (object.__str__, kind.__repr__), [base.__name__ for base in kind.__mro__]
    prints_items = isinstance(value, Sized) and text.startswith(("[", "{"))
    prints_attributes = text.startswith("{'")  # as `str(vars(self))` does
    if _ADDRESS.search(text) or prints_items or prints_attributes:
        return True
    if is_repr and isinstance(value, Collection) and text.endswith(")"):  # such as (1, 2) and pvector([1, 2])
        return True
    if call := _CALL.fullmatch(text):
        return call["name"] in names and (is_repr or isinstance(value, Sized) or call["keyword"] is not None)
    brackets = _IN_ANGLE_BRACKETS.fullmatch(text)
    return brackets is not None and (is_repr or brackets["name"] in names)
