"""Saves the Python state of a user's function, so that calls made only to examine it leave no trace in its scores."""

import functools
import gc
import operator
import random
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from pathlib import Path
from types import CellType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from nemo_aligner.rewards.object_state import attributes_of, set_attributes

_SCALARS = frozenset((str, bytes, int, float, bool, type(None)))
_WRAPPERS = (tuple, frozenset, MethodType, functools.partial, staticmethod, classmethod, type(functools.cache(len)))
_LIBRARIES = (Path(__file__).parents[1], Path(sysconfig.get_path("stdlib")))


class SavedState:
    """The variables and containers that a function can reach through its author's code, as they are at one moment.

    These are globals, closures, default arguments, the attributes of the author's functions, classes and objects, and
    the dicts, lists, sets, deques and `random.Random` objects in them. Only references are saved. Other objects of
    libraries, such as arrays, models and clients, are neither copied nor restored.
    """

    def __init__(self, function: Callable):
        inner = function.func if isinstance(function, functools.partial) else function
        self._package = str(getattr(inner, "__module__", "")).partition(".")[0]
        self._restorers: list[Callable[[], object]] = []
        self._visited: dict[int, object] = {}  # the references keep the ids from being reused
        pending = [function]
        while pending:
            value = pending.pop()
            if id(value) not in self._visited:
                self._visited[id(value)] = value
                pending += (each for each in self._save(value) if type(each) not in _SCALARS)

    def restore(self) -> None:
        """Undo all changes since the state was saved."""
        for restore in self._restorers:
            restore()

    def _save(self, value: Any) -> Iterator[Any]:
        """Save what one object holds, and yield the objects through which more state can be reached."""
        kind = type(value)  # isinstance would run the code of a lazy proxy
        if issubclass(kind, dict | list | set | deque):
            contents = _contents_of(value)
            self._restorers.append(functools.partial(_refill, value, contents))
            yield from contents
        if issubclass(kind, _WRAPPERS):
            yield from gc.get_referents(value)
        elif issubclass(kind, random.Random) and not issubclass(kind, random.SystemRandom):
            self._restorers.append(functools.partial(value.setstate, value.getstate()))
        elif kind is CellType:
            for content in gc.get_referents(value):  # none if the variable has no value yet
                self._restorers.append(functools.partial(setattr, value, "cell_contents", content))
                yield content
        elif kind is FunctionType:
            yield from self._save_function(value)
        elif kind is ModuleType and self._is_own(vars(value)):
            yield from self._save_globals(vars(value))
        elif issubclass(kind, type) and self._is_own_class(value):
            attributes = _without_dunders(vars(value))
            self._restorers.append(functools.partial(_reset_class, value, attributes))
            yield from (*attributes.values(), *value.__bases__, vars(value).get("__call__"))
        elif kind is SimpleNamespace or self._is_own_class(kind):
            attributes = attributes_of(value)
            self._restorers.append(functools.partial(set_attributes, value, attributes))
            yield from (*attributes.values(), kind)

    def _save_function(self, function: FunctionType) -> Iterator[Any]:
        if not self._is_own(function.__globals__):
            yield vars(function).get("__wrapped__")  # a library's decorator may wrap a function of the author's
            return
        yield from (vars(function), function.__defaults__, function.__kwdefaults__, function.__closure__)
        yield from self._save_globals(function.__globals__)

    def _save_globals(self, variables: dict[str, Any]) -> Iterator[Any]:
        if id(variables) in self._visited:
            return
        self._visited[id(variables)] = variables
        saved = _without_dunders(variables)
        self._restorers.append(functools.partial(_reset_globals, variables, saved))
        yield from saved.values()

    def _is_own_class(self, kind: type) -> bool:
        module = sys.modules.get(kind.__module__)
        return module is not None and self._is_own(vars(module))

    def _is_own(self, variables: Mapping[str, Any]) -> bool:
        """Return whether these globals belong to the function's own package, or to a module that is not installed."""
        package, file = str(variables.get("__name__")).partition(".")[0], variables.get("__file__")
        is_library = package == "nemo_aligner" or package in sys.stdlib_module_names
        return (package == self._package and not is_library) or _is_users_file(file)


@functools.cache
def _is_users_file(file: str | None) -> bool:
    if file is None or {"site-packages", "dist-packages"} & {*Path(file).parts}:
        return False
    return not any(map(Path(file).is_relative_to, _LIBRARIES))


def _without_dunders(variables: Mapping[str, Any]) -> dict[str, Any]:
    items = list(variables.items())  # another thread may add a variable meanwhile
    return {name: value for name, value in items if not (name.startswith("__") and name.endswith("__"))}


def _contents_of(container: dict | list | set | deque) -> list:
    """Return the elements of a container; for a dict, its keys and values in turn."""
    return list(chain.from_iterable(list(container.items())) if isinstance(container, dict) else container)


def _refill(container: dict | list | set | deque, contents: list) -> None:
    """Give a container the result of an earlier `_contents_of`. One that has not changed is not written to."""
    current = _contents_of(container)
    if len(current) == len(contents) and all(map(operator.is_, current, contents)):
        return
    container.clear()
    if isinstance(container, dict):
        for key, value in zip(contents[::2], contents[1::2], strict=True):
            container[key] = value
    elif isinstance(container, set):
        container.update(contents)
    else:
        container.extend(contents)


def _reset_globals(variables: dict[str, Any], saved: Mapping[str, Any]) -> None:
    """Unlike `_refill`, this never empties the dict, which other threads may be reading."""
    for name in _without_dunders(variables).keys() - saved.keys():
        del variables[name]
    variables.update(saved)


def _reset_class(kind: type, attributes: Mapping[str, Any]) -> None:
    for name in _without_dunders(vars(kind)).keys() - attributes.keys():
        delattr(kind, name)
    for name, value in attributes.items():
        if name not in vars(kind) or vars(kind)[name] is not value:
            setattr(kind, name, value)
