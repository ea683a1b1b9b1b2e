"""A solution and its tests in two processes, so that it can neither read the tests nor decide their outcome.

The tests hold `Remote` objects for what the solution defines. Their calls are carried out in the solution's process,
and plain data comes back, which is compared in that of the tests. So a result whose `==` is always true proves nothing,
nor does one that contains everything.

`solution`, `tests` and `program` are the programs of such processes, with the arguments of `confine`.
"""

import __future__

import ast
import builtins
import importlib
import inspect
import json
import math
import operator
import os
import resource
import sys
import threading
import types
import unittest
from collections import Counter, deque
from datetime import date, datetime
from decimal import Decimal
from fractions import Fraction
from typing import BinaryIO, TextIO

from confinement import confine

# How values travel that JSON does not have: what they are made into, and made from again.
_FORMS = {
    tuple: (list, tuple), set: (list, set), frozenset: (list, frozenset), deque: (list, deque),
    Counter: (lambda value: [list(item) for item in value.items()], lambda items: Counter(dict(items))),
    dict: (lambda value: [list(item) for item in value.items()], dict), Fraction: (str, Fraction),
    Decimal: (str, Decimal), complex: (str, complex), bytes: (bytes.hex, bytes.fromhex),
    bytearray: (bytes.hex, bytearray.fromhex), range: (lambda value: [value.start, value.stop, value.step],
    lambda limits: range(*limits)), datetime: (str, datetime.fromisoformat), date: (str, date.fromisoformat),
}  # fmt: skip
_BY_NAME = {kind.__name__: restore for kind, (_, restore) in _FORMS.items()}
_MUTABLE = (list, dict, set, deque, bytearray)
_VIEWS = (type({}.keys()), type({}.values()), type({}.items()))


def _is_filled(value) -> bool:
    """The truth of a container. Other objects are true: a `__bool__` would let the solution decide what is right."""
    return len(value) > 0 if hasattr(value, "__len__") else True


_WITH_ANYTHING = {
    "len": len, "iter": iter, "next": next, "str": str, "repr": repr, "bool": _is_filled, "getitem": operator.getitem,
    "setitem": operator.setitem, "delitem": operator.delitem, "contains": operator.contains,
}  # fmt: skip
_BETWEEN_ITS_OWN = {
    name: getattr(operator, f"__{name}__")
    for name in ("eq", "ne", "lt", "le", "gt", "ge", "add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul")
}


def _errors_of(module: types.ModuleType) -> dict[str, list[str]]:
    """The exceptions that it defines, each with the names of all its classes."""
    kinds = [value for value in vars(module).values() if isinstance(value, type) and issubclass(value, BaseException)]
    return {kind.__name__: _names_of(kind) for kind in kinds if kind.__module__ == module.__name__}


def _names_of(kind: type) -> list[str]:
    return [each.__name__ for each in kind.__mro__]


_ACTIONS = {
    "call": lambda function, *values, **named: function(*values, **named),
    "dir": dir, "getattr": getattr, "setattr": setattr, "isinstance": isinstance, "errors": _errors_of,
    **_WITH_ANYTHING, **_BETWEEN_ITS_OWN,
}  # fmt: skip


def solution(connection: int, *limits) -> None:
    """Define what the code on standard input defines, and carry out what the tests ask for."""
    code = json.load(sys.stdin)["code"]
    requests, answers = os.fdopen(connection, "rb"), os.fdopen(connection, "wb", closefd=False)
    _take_stdout()
    confine(*limits)
    module = types.ModuleType("solution")
    _execute(code, module)
    objects, places = [module], {}

    def refer(value) -> dict:
        if id(value) not in places:
            places[id(value)] = len(objects)
            objects.append(value)
        return {"object": places[id(value)]}

    for request in requests:
        action, values, named = json.loads(request)
        values, named = _unpack(values, objects.__getitem__), _unpack(named, objects.__getitem__)
        try:
            answer = {"value": _pack(_ACTIONS[action](*values, **named), refer)}
        except BaseException as error:
            answer = {"raised": _names_of(type(error)), "text": str(error)}
        answer["values"] = [_pack(value, refer) if isinstance(value, _MUTABLE) else None for value in values]
        answers.write(json.dumps(answer).encode() + b"\n")
        answers.flush()


def tests(connection: int, *limits) -> None:
    """Run the tests on standard input against the solution; print "passed", "failed", or "unusable" and why."""
    job = json.load(sys.stdin)
    requests, answers = os.fdopen(connection, "wb", closefd=False), os.fdopen(connection, "rb")
    verdict = _take_stdout()
    confine(*limits)
    verdict.write(_outcome(job["source"], job["entry_point"], Connection(requests, answers)))
    verdict.flush()


def program(length: int, *limits) -> None:
    """Run the first `length` bytes of standard input as a script; the rest is the script's own input."""
    code = b""
    while len(code) < length:
        code += os.read(0, length - len(code))
    confine(*limits)
    _execute(code.decode(), types.ModuleType("__main__"))


class _ThreadAtOnce(threading.Thread):
    """Programs often have a thread for deep recursion. There are none here, so its work is done when it is started."""

    def start(self) -> None:
        self.run()

    def join(self, timeout=None) -> None:
        pass


def _execute(code: str, module: types.ModuleType) -> None:
    """Run it like a file, except that annotations are not evaluated: models often leave out their imports."""
    builtins.exit = builtins.quit = sys.exit  # otherwise made by the module `site`
    threading.Thread, resource.setrlimit = _ThreadAtOnce, lambda *limits: None
    sys.set_int_max_str_digits(0)
    sys.modules[module.__name__] = module
    flags = __future__.annotations.compiler_flag
    exec(compile(code, "solution.py", "exec", flags, dont_inherit=True), vars(module))


def _take_stdout() -> TextIO:
    """The standard output, to which nothing else can be printed from now on."""
    own = os.fdopen(os.dup(1), "w")
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    return own


def _outcome(source: str, entry_point: str | None, connection: "Connection") -> str:
    try:
        tree = ast.parse(source)
        code = compile(tree, "tests.py", "exec")
    except (SyntaxError, ValueError) as error:
        return f"unusable: {error}"
    sys.set_int_max_str_digits(0)
    try:
        defined = connection.definitions()
        names = _names_for(tree, defined, entry_point)
        candidate = None if entry_point is None else _candidate(entry_point, defined)
        fake = sys.modules["solution"] = types.ModuleType("solution")
        vars(fake).update(defined, __all__=[*names.keys() & defined.keys()])
        num_before = connection.num_requests
        _run(code, {"__name__": "tests", **names}, candidate)
    except Unusable as error:
        return f"unusable: {error}"
    except BaseException:
        return "failed"
    return "passed" if connection.num_requests > num_before else "unusable: they never call the solution"


def _candidate(entry_point: str, defined: dict):
    """What the entry point names; a function may also be a method of `Solution`, as on LeetCode."""
    if entry_point.isidentifier() and entry_point not in defined and "Solution" in defined:
        entry_point = f"Solution().{entry_point}"
    return eval(entry_point, dict(defined))


def _names_for(tests: ast.Module, defined: dict, entry_point: str | None) -> dict:
    """What the tests may use without an import.

    A solution could pass any test with a `range` or an `isclose` of its own. So it only provides what is missing
    otherwise; or, with an entry point, that alone.
    """
    nodes = list(ast.walk(tests))
    names = [node for node in nodes if isinstance(node, ast.Name)]
    own = {node.id for node in names if not isinstance(node.ctx, ast.Load)}
    own |= {node.arg for node in nodes if isinstance(node, ast.arg)}
    own |= {node.name for node in nodes if isinstance(node, (ast.FunctionDef, ast.ClassDef, ast.ExceptHandler))}
    imports = [node for node in nodes if isinstance(node, (ast.Import, ast.ImportFrom))]
    own |= {(alias.asname or alias.name).partition(".")[0] for node in imports for alias in node.names}
    for node in imports:
        if isinstance(node, ast.ImportFrom) and node.names[0].name == "*" and node.module in sys.stdlib_module_names:
            own |= {*dir(importlib.import_module(node.module))}
    used = {node.id for node in names} - own
    dotted = {node.value.id for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name)}
    helpers = {name: importlib.import_module(name) for name in used & dotted & sys.stdlib_module_names}
    if "np" in used & dotted:
        helpers["np"] = importlib.import_module("numpy")
    missing = used - set(dir(builtins)) - helpers.keys() - {"__name__"}
    if len(missing) > 1 and "isclose" in missing:
        helpers["isclose"] = math.isclose
    if entry_point is not None:
        missing -= {entry_point.partition("(")[0].partition(".")[0], *helpers}
        if missing:
            raise Unusable(f"they use {sorted(missing)} without defining it; write there what the prompt has of it")
        missing = {entry_point}
    elif not missing and not any(getattr(node, "module", None) == "solution" for node in imports):
        called = {name for name in used - helpers.keys() if not isinstance(getattr(builtins, name), type(Exception))}
        missing = called if len(called) == 1 else set()  # a solution may be called like a builtin
    return {**{name: defined[name] for name in missing & defined.keys()}, **helpers}


def _run(code: types.CodeType, names: dict, candidate) -> None:
    """Statements, then HumanEval's `check`, functions `test_...` and classes of unittest, if they are defined."""
    exec(code, names)
    if candidate is not None and callable(names.get("check")):
        names["check"](candidate)
    for name, value in list(names.items()):
        if name.startswith("test") and isinstance(value, types.FunctionType):
            if inspect.signature(value).parameters:
                raise Unusable(f"{name} takes arguments; pytest's fixtures and parameters do not exist here")
            value()
        if isinstance(value, type) and issubclass(value, unittest.TestCase):
            result = unittest.defaultTestLoader.loadTestsFromTestCase(value).run(unittest.TestResult())
            if not result.wasSuccessful():
                raise AssertionError(name)


class Unusable(BaseException):
    """The tests ask for what they cannot have."""


class SolutionError(Exception):
    """An error of a class that the tests cannot name."""


class Connection:
    """The tests' end of the connection to the solution."""

    def __init__(self, requests: BinaryIO, answers: BinaryIO):
        self._requests, self._answers, self.num_requests = requests, answers, 0
        self._objects, self._errors = {}, {}

    def definitions(self) -> dict:
        """What the solution defines, by name. Its exceptions become classes of this process, so they can be caught."""
        module = self._object(0)
        errors = self.ask("errors", module)
        for name in sorted(errors, key=lambda name: len(errors[name])):
            self._errors[name] = type(name, (self._error_class(errors[name][1:]),), {})
        return {name: getattr(module, name) for name in self.ask("dir", module)} | self._errors

    def ask(self, action: str, /, *values, **named):
        """What the action returns in the solution's process; raises what it raises there."""
        self.num_requests += 1
        request = json.dumps([action, _pack(values, _refuse), _pack(named, _refuse)])
        self._requests.write(request.encode() + b"\n")
        self._requests.flush()
        answer = json.loads(self._answers.readline())
        for value, now in zip(values, answer["values"], strict=True):
            if isinstance(value, _MUTABLE):
                _update(value, _unpack(now, self._object))
        if "raised" not in answer:
            return _unpack(answer["value"], self._object)
        kind = self._error_class(answer["raised"])
        if kind is StopIteration and action != "next":  # which would end a loop of the tests
            kind = SolutionError
        error = kind.__new__(kind)
        error.args = (answer["text"],)
        raise error

    def _error_class(self, names: list[str]) -> type[Exception]:
        """The first class that exists here, too."""
        known = (self._errors.get(name) or getattr(builtins, name, None) for name in names)
        return next((kind for kind in known if isinstance(kind, type) and issubclass(kind, Exception)), SolutionError)

    def _object(self, index: int) -> "Remote":
        return self._objects.setdefault(index, Remote(self.ask, index))


class Remote:
    """Something that the solution defines or returned, and that is not plain data.

    Operators work between two of them only: with plain data, they would let the solution decide what is right.
    """

    def __init__(self, ask, index: int):
        object.__setattr__(self, "_ask", ask)
        object.__setattr__(self, "_index", index)

    def __call__(self, /, *values, **named):
        return self._ask("call", self, *values, **named)

    def __getattr__(self, name: str):
        return self._ask("getattr", self, name)

    def __instancecheck__(self, value) -> bool:
        return self._ask("isinstance", value, self)

    def __setattr__(self, name: str, value) -> None:
        self._ask("setattr", self, name, value)

    __hash__ = object.__hash__


def _forward(action: str, is_between_its_own: bool):
    def forward(self, *values):
        if is_between_its_own and not all(isinstance(value, Remote) for value in values):
            return NotImplemented
        answer = self._ask(action, self, *values)
        if answer is True and action in ("eq", "contains"):
            asked = (self, *values) if action == "eq" else (self,)
            return not any(_accepts_anything(each, action, values[0]) for each in asked)
        return answer

    return forward


def _accepts_anything(remote: Remote, action: str, value) -> bool:
    """Whether an object also equals, or contains, what it cannot know. Then its word on `value` proves nothing."""
    unknown = math.nan if isinstance(value, (int, float)) else os.urandom(16).hex()
    try:
        return remote._ask(action, remote, unknown) is True
    except Exception:
        return False


for _action in (*_WITH_ANYTHING, *_BETWEEN_ITS_OWN):
    setattr(Remote, f"__{_action}__", _forward(_action, _action in _BETWEEN_ITS_OWN))


def _pack(value, refer):
    """`value` for JSON; `refer` makes an object out of what is no plain data."""
    if value is None or isinstance(value, bool):
        return value
    for kind, plain in ((int, int.__int__), (float, float.__float__), (str, str.__str__)):
        if isinstance(value, kind):
            return plain(value)
    if isinstance(value, Remote):
        return {"object": value._index}
    if isinstance(value, (list, *_VIEWS)):
        return [_pack(entry, refer) for entry in value]
    for kind, (flatten, _) in _FORMS.items():
        if isinstance(value, kind):
            return {kind.__name__: _pack(flatten(value), refer)}
    if type(value).__module__ == "numpy" and hasattr(value, "tolist"):
        content = _pack(value.tolist(), refer)
        return {"ndarray": [str(value.dtype), content]} if type(value).__name__ == "ndarray" else content
    return refer(value)


def _unpack(value, find):
    if isinstance(value, list):
        return [_unpack(entry, find) for entry in value]
    if not isinstance(value, dict):
        return value
    ((kind, content),) = value.items()
    if kind == "object":
        return find(content)
    content = _unpack(content, find)
    if kind == "ndarray":
        return importlib.import_module("numpy").array(content[1], dtype=content[0])
    return _BY_NAME[kind](content)


def _refuse(value):
    raise Unusable(f"they pass a {type(value).__name__} to the solution; they can pass plain data only")


def _update(value, now) -> None:
    """Make a container equal to what the solution has made of its copy."""
    if isinstance(value, (list, bytearray)):
        value[:] = now
        return
    value.clear()
    (value.extend if isinstance(value, deque) else value.update)(now)
