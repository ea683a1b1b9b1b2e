"""Pickles the functions and classes that a program has defined, so that they work in another process as from a file."""

import builtins
import contextlib
import functools
import inspect
import io
import os
import pickle
import random
import re
import sys
from collections.abc import Mapping, Sequence
from types import CodeType, FunctionType, ModuleType
from typing import Any, ForwardRef, TypeAliasType, TypeVar, get_args

import cloudpickle

from nemo_aligner.common import migration
from nemo_aligner.common.annotations import annotations_of, hint_of
from nemo_aligner.common.user_processes import share_with_children
from nemo_aligner.rewards.find_function import PYTHON_MARK
from nemo_aligner.rewards.reach import CACHED_FUNCTION, is_lazy_import

_NAMESPACES: dict[Any, dict[str, Any]] = {}  # of the type aliases that are being unpickled


def pickled_together(given: Sequence[object], codes: list[CodeType] | None = None) -> list[bytes]:
    """Return a pickle of each reward, tool, environment or dict of environments, with the variables that it uses.

    In a process that loads several of these pickles, the objects share their variables as they do here. Their code
    objects are appended to `codes`.
    """
    for each in given:
        for factory in each.values() if isinstance(each, Mapping) else [each]:
            _resolve_annotations(getattr(factory, "func", factory))
    pickler = _Pickler(file := io.BytesIO())
    pickler.dump(list(given))
    while pickler.pending:  # the pickler's memo keeps the identity of objects across dumps
        pickler.dump({(name := pickler.pending.pop()): pickler.main[name]})
    if codes is not None:
        codes += pickler.codes
    evaluates = any(name in code.co_names for code in pickler.codes for name in ("eval", "exec"))
    imports = tuple(_imports_of(pickler.main).items()) if evaluates else ()
    return [pickle.dumps(_Member(file.getvalue(), imports, index)) + PYTHON_MARK for index in range(len(given))]


def load_member(content: bytes, imports: tuple[tuple[str, bytes], ...], index: int) -> Any:
    """Return one of the objects that were pickled together. Stored pickles name this function, so it cannot move."""
    return _loaded(content, imports)[index]


def cached_function(function: FunctionType, parameters: dict[str, Any]) -> Any:
    """Return `function` with an empty `lru_cache`. Stored pickles name this function, so it cannot move."""
    return functools.lru_cache(**parameters)(function)


def same(value: Any) -> Any:
    """Return `value`, which was pickled in place of a lazy import. Stored pickles name this function."""
    return value


def type_alias(name: str) -> Any:
    """Return a `type` alias whose value `set_alias_value` gives later, as it may refer to the alias itself.

    Stored pickles name both functions, so they cannot move.
    """
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(f"type {name} = value", namespace)  # only this statement makes an alias that is evaluated lazily
    _NAMESPACES[namespace[name]] = namespace
    return namespace[name]


def set_alias_value(alias: Any, state: tuple) -> None:
    (_NAMESPACES.pop(alias)["value"],) = state


class FailedImport:
    """Stands for a lazy import that cannot be resolved, and raises when it is used. Stored pickles name this class."""

    def __init__(self, reason: str):
        self._reason = reason

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name) if name.startswith("_") else ImportError(self._reason)

    def __call__(self, *arguments: object, **keywords: object) -> Any:
        raise ImportError(self._reason)


class _Member:
    def __init__(self, *arguments: object):
        self._arguments = arguments

    def __reduce__(self) -> tuple:
        return load_member, self._arguments


class _Pickler(cloudpickle.Pickler):
    """Also collects the code objects, and the names of the main program that the other process must define.

    Libraries look these names up in `__main__`: a process pool to send a function, and pydantic to resolve a type that
    is given as text.
    """

    def __init__(self, file: io.BytesIO):
        super().__init__(file)
        self.main, self.codes, self.pending = vars(sys.modules["__main__"]), list[CodeType](), list[str]()
        self._names = set[str]()

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if (reduced := _reduced_syntax(value)) is not None:
            return reduced
        if kind is CodeType:
            self.codes.append(value)
        elif (kind in (FunctionType, CACHED_FUNCTION) or issubclass(kind, type)) and value.__module__ == "__main__":
            self._define(value)
        if issubclass(kind, type) and vars(value).get("__pydantic_complete__") is False and not _is_importable(value):
            _resolve_forward_references(value)
        if kind is CACHED_FUNCTION and not _is_importable(value):
            return cached_function, (value.__wrapped__, value.cache_parameters()), vars(value)
        # `from random import choice` must use the generator that each episode seeds, and not a copy of it.
        for module, name in ((random, "_inst"), (os, "environ"), (sys.modules.get("numpy.random.mtrand"), "_rand")):
            if module is not None and value is getattr(module, name):
                return getattr, (module, name)
        return super().reducer_override(_with_readable_annotations(value) if kind is FunctionType else value)

    def _define(self, value: Any) -> None:
        names = [name] if self.main.get(name := getattr(value, "__name__", "")) is value else []
        if inspect.isclass(value):
            words = re.findall(r"\w+", repr([*annotations_of(value).values()]))
            names += [word for word in words if _is_type_or_module(self.main.get(word))]
        self.pending += [name for name in dict.fromkeys(names) if name not in self._names]
        self._names.update(names)


def _reduced_syntax(value: Any) -> tuple | None:
    """Return how to pickle an object of Python's newer syntax that cloudpickle gets wrong; None for any other."""
    kind = type(value)
    if kind is ForwardRef:  # it holds all variables of its module
        return functools.partial(ForwardRef, module=value.__forward_module__), (value.__forward_arg__,)
    if is_lazy_import(value):
        try:
            return same, (value.resolve(),)
        except ImportError as error:  # the code may never use it
            return FailedImport, (str(error),)
    if kind in (TypeAliasType, TypeVar) and not _can_be_evaluated(value):  # it names what only type checkers import
        return same, (Any,) if kind is TypeAliasType else (TypeVar(value.__name__),)  # type: ignore[misc]
    if kind is TypeAliasType and value.__module__ == "__main__":  # it would be pickled by its name
        if value.__type_params__:
            return functools.partial(TypeAliasType, type_params=value.__type_params__), (
                value.__name__,
                value.__value__,
            )
        return type_alias, (value.__name__,), (value.__value__,), None, None, set_alias_value
    if kind is getattr(builtins, "sentinel", None) and value.__module__ == "__main__":  # and so would this
        return kind, (value.__name__,)
    return None


def _can_be_evaluated(value: Any) -> bool:
    """Return whether the parts of a `type` alias or a type parameter, which Python evaluates lazily, are defined."""
    try:
        for name in ("__value__", "__bound__", "__constraints__", "__default__"):
            getattr(value, name, None)
    except NameError:
        return False
    return True


def _with_readable_annotations(function: FunctionType) -> FunctionType:
    """Return the function, or a copy of it if reading its annotations, as cloudpickle does, would raise an error."""
    with contextlib.suppress(NameError, AttributeError):
        _ = function.__annotations__
        return function
    if _is_importable(function):
        return function
    copy = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, function.__closure__)
    for name in ("__module__", "__name__", "__qualname__", "__doc__", "__kwdefaults__", "__dict__"):
        setattr(copy, name, getattr(function, name))
    copy.__annotations__ = annotations_of(function)
    return copy


class _Builtins(dict):
    """The built-in names, and the imports of the calling program, each of which is loaded when `eval` needs it."""

    def __init__(self, imports: Mapping[str, bytes]):
        super().__init__(vars(builtins))
        self._imports = imports

    def __missing__(self, name: str) -> Any:
        return migration.Unpickler(io.BytesIO(self._imports[name])).load()


@functools.cache
def _loaded(content: bytes, imports: tuple[tuple[str, bytes], ...]) -> list:
    unpickler = migration.Unpickler(file := io.BytesIO(content))
    given, definitions = unpickler.load(), dict[str, Any]()
    while file.tell() < len(content):
        definitions |= unpickler.load()
    vars(sys.modules["__main__"]).update(definitions)
    share_with_children(None)
    if imports:
        members = [member for each in definitions.values() if inspect.isclass(each) for member in vars(each).values()]
        for function in [*given, *definitions.values(), *members]:
            if inspect.isfunction(function) and function.__globals__.get("__name__") == "__main__":
                function.__globals__["__builtins__"] = _Builtins(dict(imports))
    return given


def _imports_of(main: Mapping[str, Any]) -> dict[str, bytes]:
    """Return the pickles of the main program's modules, imported functions and classes, and numbers, by name."""
    imports = {}
    for name, value in main.items():
        if not name.startswith("_") and (is_lazy_import(value) or _is_import_or_number(value)):
            with contextlib.suppress(Exception):  # the code may never use it
                imports[name] = cloudpickle.dumps(value.resolve() if is_lazy_import(value) else value)
    return imports


def _is_import_or_number(value: Any) -> bool:
    return isinstance(value, ModuleType | int | float) or _is_importable(value)


def _is_importable(value: Any) -> bool:
    if not (inspect.isroutine(value) or inspect.isclass(value) or type(value) is CACHED_FUNCTION):
        return False
    module = getattr(value, "__module__", None) or "__main__"
    return module != "__main__" and getattr(sys.modules.get(module), getattr(value, "__name__", ""), None) is value


def _is_type_or_module(value: object) -> bool:
    return isinstance(value, type | ModuleType) or type(value).__module__ in ("typing", "types", "typing_extensions")


def _resolve_forward_references(model: Any) -> None:
    """Complete a pydantic model or dataclass, as its first use would. A copy of an incomplete one never works."""
    import pydantic.dataclasses

    if hasattr(model, "model_rebuild"):
        model.model_rebuild(raise_errors=False, _parent_namespace_depth=0)
    else:
        pydantic.dataclasses.rebuild_dataclass(model, raise_errors=False, _parent_namespace_depth=0)


def _resolve_annotations(given: object) -> None:
    """Replace the string annotations of a function, or of a class's methods, with the evaluated types, in place.

    This must precede pickling, because the names in such strings are not pickled with a function.
    """
    for each in vars(given).values() if inspect.isclass(given) else [getattr(given, "__func__", given)]:
        if inspect.isfunction(each):
            for name in [name for name, hint in annotations_of(each).items() if _has_text(hint)]:
                with contextlib.suppress(Exception):  # the worker reports it, with the tool's name
                    each.__annotations__ = {**annotations_of(each), name: hint_of(each, name)}


def _has_text(hint: object) -> bool:
    return isinstance(hint, str | ForwardRef) or any(map(_has_text, get_args(hint)))
