"""Tells whether a user's code has replaced one of our methods, so that a shortcut past it must not be taken."""

from collections.abc import Callable
from typing import TypeVar

_Method = TypeVar("_Method", bound=Callable)
_OWN: set[Callable] = set()


def overridable(method: _Method) -> _Method:
    """Outermost decorator of each method that `is_overridden` is asked about."""
    _OWN.add(method)
    return method


def is_overridden(*methods: Callable) -> bool:
    """Whether any of these bound methods was replaced: by a subclass, on its object, or by a patch of our class."""
    return any(getattr(method, "__func__", None) not in _OWN for method in methods)
