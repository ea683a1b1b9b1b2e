"""Which attributes a user's function can read from objects that it is given, found from its bytecode.

Calling the function once would show only the branch that it takes for that input.
"""

import dis
import functools
import inspect
import operator
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

_UNKNOWN = object()
_LOADS_OF_VARIABLES = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF", "LOAD_FAST")
_LIBRARY_FOLDERS = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


def attributes_used(function: object) -> frozenset[str]:
    """The attribute names that `function`, or the user's code that it refers to, reads from arguments and locals.

    Installed packages other than the function's own are not searched.
    """
    search = _Search(_package_of(function))
    search.pending.append(function)
    while search.pending:
        search.visit(search.pending.pop())
    return frozenset(search.names)


def methods_calling(kind: type, name: str) -> frozenset[str]:
    """`name`, and the methods and properties of a class that use it, directly or through each other."""
    members = {key: value for base in reversed(kind.__mro__[:-1]) for key, value in vars(base).items()}
    used = {key: attributes_used(value) for key, value in members.items() if not key.startswith("__")}
    found = {name}
    while more := {key for key, names in used.items() if names & found} - found:
        found |= more
    return frozenset(found)


class _Search:
    def __init__(self, package: str):
        self.names: set[str] = set()
        self.pending: list[object] = []
        self._package = package
        self._visited: dict[int, object] = {}  # keeps the objects alive, so that their ids stay unique

    def visit(self, value: Any) -> None:
        if id(value) in self._visited or isinstance(value, (str, bytes, int, float, ModuleType)):
            return
        self._visited[id(value)] = value
        if isinstance(value, (operator.methodcaller, operator.attrgetter)):
            self.names.update(name for name in value.__reduce__()[1] if isinstance(name, str))
        elif isinstance(value, MethodType) and isinstance(value.__func__, FunctionType):
            self._read_function(value.__func__, value.__self__)
        elif isinstance(value, FunctionType):
            self._read_function(value, _UNKNOWN)
        else:
            self.pending += self._parts_of(value)

    def _parts_of(self, value: Any) -> Iterator[object]:
        if isinstance(value, (dict, list, tuple)):
            yield from filter(callable, value.values() if isinstance(value, dict) else value)
        elif isinstance(value, functools.partial):
            yield from (value.func, value.args, value.keywords)
        elif isinstance(value, (property, functools.cached_property)):
            yield value.fget if isinstance(value, property) else value.func
        elif isinstance(value, (staticmethod, classmethod)):
            yield value.__func__
        elif not self._is_users(value):
            yield inspect.getattr_static(value, "__wrapped__", None)
        elif isinstance(value, type):
            # An environment class is not called by a reward that only names it, as in `isinstance`.
            yield from () if _is_environment(value) else (*vars(value).values(), *value.__bases__)
        elif callable(value):
            yield _attribute(value, "__call__")

    def _read_function(self, function: FunctionType, owner: object) -> None:
        self.pending.append(getattr(function, "__wrapped__", None))
        if not self._is_users(function):
            return
        code, known = function.__code__, dict(function.__globals__)
        known |= dict.fromkeys((*code.co_varnames, *code.co_cellvars), _UNKNOWN)
        known |= zip(code.co_freevars, map(_content, function.__closure__ or ()), strict=True)
        if code.co_argcount:
            known[code.co_varnames[0]] = owner
        self.pending += (function.__defaults__, function.__kwdefaults__)
        self._read_code(code, known)

    def _read_code(self, code: CodeType, known: Mapping[str, object]) -> None:
        top = _UNKNOWN  # the value on top of the stack
        reads_by_name = not {"getattr", "methodcaller", "attrgetter"}.isdisjoint(code.co_names)
        for instruction in dis.get_instructions(code):
            operation, argument = instruction.opname, instruction.argval
            if operation in ("LOAD_ATTR", "LOAD_METHOD"):
                is_of_given_object = top is _UNKNOWN or _is_environment(top)
                top = _UNKNOWN if is_of_given_object else _attribute(top, argument)
                self.names.update([argument] if is_of_given_object else ())
            elif operation.startswith(_LOADS_OF_VARIABLES):
                top = known.get(argument[-1] if isinstance(argument, tuple) else argument, _UNKNOWN)
            elif operation != "EXTENDED_ARG":
                top = _UNKNOWN
            self.pending.append(top)
        for constant in code.co_consts:
            if isinstance(constant, CodeType):
                self._read_code(constant, {**known, **dict.fromkeys(constant.co_varnames, _UNKNOWN)})
            elif reads_by_name and isinstance(constant, str):
                self.names.add(constant)

    def _is_users(self, value: object) -> bool:
        package = _package_of(value)
        if package == self._package:
            return True
        file = getattr(sys.modules.get(package), "__file__", None) or ""
        return package not in sys.stdlib_module_names and not file.startswith(_LIBRARY_FOLDERS)


def _package_of(value: object) -> str:
    value = value.func if isinstance(value, functools.partial) else value
    has_own_module = isinstance(value, (type, FunctionType, MethodType))
    return str((value if has_own_module else type(value)).__module__).partition(".")[0]


def _is_environment(value: object) -> bool:
    return isinstance(value, type) and all(hasattr(value, name) for name in ("reset", "get_reward"))


def _attribute(owner: object, name: str) -> object:
    """Without running the owner's code, such as a property."""
    value = inspect.getattr_static(owner, name, None)
    is_method = isinstance(value, FunctionType) and value is inspect.getattr_static(type(owner), name, None)
    return MethodType(value, owner) if is_method else value


def _content(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # not assigned yet
        return _UNKNOWN
