"""Finds out from the bytecode of a user's function which attributes it can read from the objects that it is given.

Calling the function once would show only the branch that it takes for that input.
"""

import dis
import functools
import importlib.util
import inspect
import operator
import sys
import sysconfig
from itertools import islice, pairwise
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

_UNKNOWN = object()
_WITH_ARGUMENTS = "(...)"
_MAX_ITEMS = 1000  # of a container; a longer one holds data, not functions
_LOADS_OF_VARIABLES = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF", "LOAD_FAST")
_LIBRARY_FOLDERS = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


def attributes_used(function: object) -> frozenset[str]:
    """Return the attribute names that `function`, or user code that it refers to, reads from arguments and locals.

    A method that is called with arguments is listed as "name(...)". Installed packages other than the function's own
    are not searched.
    """
    search = _Search(_package_of(function))
    search.pending.append(function)
    while search.pending:
        while search.pending:
            search.visit(search.pending.pop())
        search.add_used_members()
    return frozenset(search.names)


def methods_calling(kind: type, name: str) -> frozenset[str]:
    """Return `name`, and the names of the methods and properties of `kind` that call method `name` without arguments.

    Indirect calls count too. Each name that is found is listed in both forms, "method" and "method(...)", because
    `attributes_used` writes the latter for a call with arguments.
    """
    members = {key: value for base in reversed(kind.__mro__[:-1]) for key, value in vars(base).items()}
    used = {key: attributes_used(value) for key, value in members.items() if key != name and not key.startswith("__")}
    found = {name}
    while more := {key for key, names in used.items() if names & found} - found:
        found |= {*more, *(key + _WITH_ARGUMENTS for key in more)}
    return frozenset(found)


class _Search:
    def __init__(self, package: str):
        self.names: set[str] = set()
        self.pending: list[object] = []
        self._package = package
        self._visited: dict[int, object] = {}  # keeps the objects alive, so that their ids stay unique
        self._owners: list[tuple[object, set[str]]] = []  # the user's classes and instances, with the members visited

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
        elif isinstance(value, (dict, list, tuple)):
            self.pending += islice(value.values() if isinstance(value, dict) else value, _MAX_ITEMS)
        elif isinstance(value, functools.partial):
            self.pending += (value.func, value.args, value.keywords)
        elif isinstance(value, (property, functools.cached_property)):
            self.pending.append(value.fget if isinstance(value, property) else value.func)
        elif isinstance(value, (staticmethod, classmethod)):
            self.pending.append(value.__func__)
        elif not self._is_users(value):
            self.pending.append(inspect.getattr_static(value, "__wrapped__", None))
        elif not _is_environment(value):  # a reward may name that class without calling it, as in `isinstance`
            self._owners.append((value, set()))

    def add_used_members(self) -> None:
        """Queue for a visit the members of the user's classes and instances whose names the code was found to read.

        A name that is read from an unknown object may be a member of any object that the code can reach.
        """
        names = {"__init__", "__call__", *(name.removesuffix(_WITH_ARGUMENTS) for name in self.names)}
        for owner, visited in self._owners:
            self.pending += (_attribute(owner, name) for name in names - visited)
            visited |= names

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

    def _read_code(self, code: CodeType, known: dict[str, object]) -> None:
        top = module = _UNKNOWN  # the value on top of the stack, and the module that was imported last
        texts = [constant for constant in code.co_consts if isinstance(constant, str)]
        for instruction, following in pairwise(dis.get_instructions(code)):
            operation, argument = instruction.opname, instruction.argval
            if operation in ("LOAD_ATTR", "LOAD_METHOD") and (top is _UNKNOWN or _is_environment(top)):
                is_method = operation == "LOAD_METHOD" or "NULL|self" in instruction.argrepr
                has_arguments = top is _UNKNOWN and is_method and following.opname.startswith("LOAD")
                self.names.add(argument + _WITH_ARGUMENTS * has_arguments)
                top = _UNKNOWN
            elif operation in ("LOAD_ATTR", "LOAD_METHOD", "IMPORT_FROM"):
                top = _attribute(module if operation == "IMPORT_FROM" else top, argument)
            elif operation.startswith(_LOADS_OF_VARIABLES):
                top = known.get(argument[-1] if isinstance(argument, tuple) else argument, _UNKNOWN)
            elif operation == "IMPORT_NAME":
                top = module = _users_module(argument)
            elif operation in ("STORE_FAST", "STORE_DEREF"):
                known[argument], top = top, _UNKNOWN
            elif operation == "STORE_FAST_LOAD_FAST":
                known[argument[0]] = top
                top = known.get(argument[1], _UNKNOWN)
            elif operation != "EXTENDED_ARG":
                top = _UNKNOWN
            self.pending.append(top)
            texts += [top] if isinstance(top, str) else ()
        if not {"getattr", "methodcaller", "attrgetter"}.isdisjoint(code.co_names):
            self.names.update(texts)
        for inner in (constant for constant in code.co_consts if isinstance(constant, CodeType)):
            self._read_code(inner, {**known, **dict.fromkeys(inner.co_varnames, _UNKNOWN)})

    def _is_users(self, value: object) -> bool:
        package = _package_of(value)
        return package == self._package or not _is_library(package, getattr(sys.modules.get(package), "__file__", None))


def _is_library(package: str, file: str | None) -> bool:
    return package in sys.stdlib_module_names or (file or "").startswith(_LIBRARY_FOLDERS)


def _users_module(name: str) -> object:
    """Import and return the module `name`; return `_UNKNOWN` if it belongs to a library or cannot be imported."""
    package = name.partition(".")[0]
    try:
        spec = importlib.util.find_spec(package)
        return _UNKNOWN if spec is None or _is_library(package, spec.origin) else importlib.import_module(name)
    except Exception:  # the function reports it when it runs that statement
        return _UNKNOWN


def _package_of(value: object) -> str:
    value = value.func if isinstance(value, functools.partial) else value
    has_own_module = isinstance(value, (type, FunctionType, MethodType))
    return str((value if has_own_module else type(value)).__module__).partition(".")[0]


def _is_environment(value: object) -> bool:
    return isinstance(value, type) and all(hasattr(value, name) for name in ("reset", "get_reward"))


def _attribute(owner: object, name: str) -> object:
    """Return an attribute of `owner`, or `_UNKNOWN`, without running the owner's code, such as a property."""
    value = inspect.getattr_static(owner, name, _UNKNOWN)
    is_method = isinstance(value, FunctionType) and value is inspect.getattr_static(type(owner), name, None)
    return MethodType(value, owner) if is_method else value


def _content(cell: Any) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # not assigned yet
        return _UNKNOWN
