"""Inspects users' functions and classes, whose annotations may name what only a type checker imports.

From Python 3.14 on, annotations are evaluated when they are read, and such a name would raise NameError.
"""

import inspect
import sys
import types
import typing
from collections.abc import Callable
from typing import Any

_AS_TEXT: dict[str, Any] = {}
_WHERE_DEFINED: dict[str, Any] = {}
if sys.version_info >= (3, 14):
    from annotationlib import Format

    _AS_TEXT = {"annotation_format": Format.STRING}
    _WHERE_DEFINED = {"format": Format.FORWARDREF}


def signature_of(function: Callable) -> inspect.Signature:
    """Return a function's signature without evaluating its annotations. Raises ValueError as `inspect` does."""
    return inspect.signature(function, **_AS_TEXT)


def annotations_of(value: Any) -> dict[str, Any]:
    """Return the annotations of a function or class, with a `ForwardRef` for each name that is not defined."""
    return inspect.get_annotations(value, **_WHERE_DEFINED)


def hint_of(function: Callable, parameter: str) -> Any:
    """Return the evaluated type of one parameter, or `Any`. Raises NameError only if that type is not defined."""
    function = inspect.unwrap(getattr(function, "__func__", function))
    annotations = annotations_of(function)
    if parameter not in annotations:
        return Any
    holder = types.SimpleNamespace(__annotations__={parameter: annotations[parameter]})
    type_parameters = {each.__name__: each for each in getattr(function, "__type_params__", ())}
    variables = getattr(function, "__globals__", {})
    return typing.get_type_hints(holder, variables, type_parameters, include_extras=True)[parameter]
