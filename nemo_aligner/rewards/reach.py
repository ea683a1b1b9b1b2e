"""Follows the references of a user's function, to find the code and the values on which its results depend.

A function has changed if its code differs, or that of the user's functions and classes which it uses, or a value that
these use. Python's patch release and the state of random generators do not count, and docstrings count only for tools.
A time stamp differs in each kernel, and so can the order of a list or dict that is built from a set.
"""

import contextlib
import dis
import functools
import hashlib
import importlib.util
import os
import random
import site
import sys
import sysconfig
import types
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, ForwardRef, TypeAliasType

import cloudpickle

from nemo_aligner.common.annotations import annotations_of
from nemo_aligner.rewards.pip_records import PACKAGE_FOLDERS, recorded_files

_LIBRARY_FOLDERS = tuple(
    os.path.join(folder, "")
    for folder in (sysconfig.get_path("stdlib"), site.getusersitepackages(), Path(__file__).parents[1])
)
# Their objects hold loaded data, such as a vocabulary, which a file's source would not show.
_DATA_PACKAGES = ("transformers", "tokenizers", "tiktoken", "datasets", "pandas", "numpy", "torch")
_IGNORED_KEYS = ("__doc__", "_stop_words_id")  # the second is an address, which scikit-learn's vectorizers store
_SCALARS = (int, float, complex, bool, type(None), type(...))
CACHED_FUNCTION = type(functools.cache(len))  # the type of a function with `lru_cache`, which has no public name
_FUNCTION_HOLDERS = (FunctionType, classmethod, staticmethod, property, CACHED_FUNCTION)
_OF_CODE = (
    "co_exceptiontable", "co_names", "co_varnames", "co_freevars", "co_cellvars", "co_argcount", "co_posonlyargcount",
    "co_kwonlyargcount",
)  # fmt: skip
_OPERATORS = ("BINARY_OP", "COMPARE_OP", "CONTAINS_OP", "IS_OP")
_OF_DATACLASSES = "__create_fn__"  # begins the qualified name of the code of a generated method
_HAS_DOCSTRING = 0x4000000  # a flag of code objects since Python 3.14


@dataclass(frozen=True)
class Reach:
    """The code and the values that a function or class uses, directly or through the user's other code.

    Attributes:
        fingerprint: a digest of that code and those values. It does not depend on the process, on line numbers or on
            comments. Installed packages count by their names.
        texts: its string constants and values, without docstrings.
        files: the user's modules among them, apart from the main program.
    """

    fingerprint: str
    texts: frozenset[str]
    files: frozenset[Path]

    @classmethod
    def of(cls, code: object, has_schema: bool = False, is_outline: bool = False) -> "Reach":
        """Follow the references of `code`.

        Args:
            has_schema: docstrings and annotations count too, as they do for a tool.
            is_outline: of the bytecode, only names, constants and operators count. The rest changes with Python's patch
                releases.
        """
        walk = _Walk(has_schema, is_outline)
        try:
            parts = [walk.digest(code)]
            while walk.classes:
                parts.append(walk.digest_of_class(walk.classes.pop()))
        except RecursionError:  # nothing is known of the rest, so the fingerprint equals no other
            parts = [uuid.uuid4().hex]
        return cls(_hashed(sorted(parts)), frozenset(walk.texts), frozenset(walk.files))


def is_users_file(file: str | None) -> bool:
    """Return whether `file` is Python source that belongs neither to Python nor to an installed package."""
    if not isinstance(file, str) or not file.endswith(".py") or file.startswith(_LIBRARY_FOLDERS):
        return False
    path = Path(file)
    if PACKAGE_FOLDERS.intersection(path.parts) or not path.is_file():
        return False
    return not any(path.relative_to(folder) in recorded_files(folder) for folder in path.parents)


def is_lazy_import(value: object) -> bool:
    """Return whether a module's variable is still the placeholder of a `lazy import`, which Python 3.15 has."""
    return type(value) is getattr(types, "LazyImportType", None)


def _imported(value: Any) -> Any:
    """Return what a lazy import stands for. Any other value, and one that cannot be imported, stays as it is."""
    with contextlib.suppress(Exception):  # the function may never use it
        return value.resolve() if is_lazy_import(value) else value
    return value


class _Walk:
    def __init__(self, has_schema: bool, is_outline: bool):
        self._is_outline = is_outline
        self.texts, self.files = set[str](), set[Path]()
        self.classes: list[type] = []  # visited last, so that the order of a set of their instances does not matter
        self._has_schema, self._is_in_data = has_schema, False
        self._visited: dict[int, tuple[object, str]] = {}  # keeps the objects alive, so that their ids stay unique

    def digest(self, value: Any) -> str:
        value = _imported(value)
        kind = type(value)
        if kind in (str, bytes) and not self._is_in_data:
            self.texts.add(value if kind is str else value.decode(errors="replace"))
        if kind is str or kind in _SCALARS:
            return hex(value) if kind is int else ascii(value)  # Python limits the digits of a decimal integer
        if kind in (bytes, bytearray):
            return hashlib.sha256(value).hexdigest()
        if id(value) not in self._visited:
            self._visited[id(value)] = value, "a cycle"
            try:
                parts = [kind.__qualname__, *self._parts(value)]
            except RecursionError:
                raise
            except Exception:  # an object without a state that can be copied, such as a lock, counts by its type
                parts = [kind.__qualname__]
            self._visited[id(value)] = value, _hashed(parts)
        return self._visited[id(value)][1]

    def digest_of_class(self, kind: Any) -> str:
        """Return a digest of a class's bases and members, without those that Python or a library keeps for itself."""
        members = {
            name: value
            for name, value in sorted(vars(kind).items())
            if not name.startswith(("__", "_abc_")) or name == "__call__" or isinstance(value, _FUNCTION_HOLDERS)
        }
        members["fields"] = getattr(kind, "__pydantic_fields__", None) or annotations_of(kind)
        return self.digest([kind.__qualname__, kind.__bases__, members, self._has_schema and kind.__doc__])

    def _parts(self, value: Any) -> Iterable[str]:
        kind = type(value)
        if kind in (list, tuple):
            return map(self.digest, value)
        if kind in (set, frozenset):
            return sorted(map(self.digest, value))
        if kind is dict:
            items = (item for item in value.items() if not (type(item[0]) is str and item[0] in _IGNORED_KEYS))
            return (self.digest(key) + self.digest(each) for key, each in items)
        if kind is FunctionType:
            return self._function_parts(value)
        if kind is ForwardRef:
            return [value.__forward_arg__]
        if kind is TypeAliasType:
            return [value.__name__, self.digest(value.__value__)]
        if kind is CACHED_FUNCTION:
            return [self.digest(value.__wrapped__), self.digest(getattr(value, "reward_sees", None))]
        if issubclass(kind, ModuleType):
            return self._module_parts(value)
        if issubclass(kind, type):
            is_found = getattr(sys.modules.get(value.__module__), value.__name__, None) is value
            if value.__module__ == "__main__" or self._note_module(value.__module__) or not is_found:
                self.classes.append(value)
            return [value.__qualname__]
        return self._object_parts(value)

    def _function_parts(self, function: FunctionType) -> Iterator[str]:
        if self._is_outline and function.__code__.co_qualname.startswith(_OF_DATACLASSES):
            return
        held = [cell.cell_contents for cell in function.__closure__ or () if _is_filled(cell)]
        yield self.digest([function.__defaults__, function.__kwdefaults__, held, vars(function)])
        module = str(function.__globals__.get("__name__"))
        is_users = self._note_module(module, function.__globals__.get("__file__"))
        if module != "__main__" and not is_users and "__file__" in function.__globals__:
            yield f"{module}.{function.__qualname__}"
            return
        if self._has_schema:
            yield self.digest([function.__doc__, annotations_of(function)])
        yield from self._code_parts(function.__code__, function.__globals__)

    def _code_parts(self, code: CodeType, variables: dict[str, Any]) -> Iterator[str]:
        """Yield everything in a code object except its name, its location and its docstring, and what it refers to."""
        if not self._is_outline:
            yield ascii([code.co_flags & ~_HAS_DOCSTRING, *(getattr(code, name, None) for name in _OF_CODE)])
        for instruction in _outline(code) if self._is_outline else dis.get_instructions(code):
            operation, argument = instruction.opname, instruction.argval
            if instruction.opcode in dis.hasconst:  # it counts by its value, since a docstring shifts its index
                yield operation
            else:
                yield f"{operation} {instruction.argrepr or argument if self._is_outline else instruction.arg}"
            if instruction.opcode in dis.hasconst:
                constant = code.co_consts[instruction.arg or 0]
                is_code = isinstance(constant, CodeType)
                yield from self._code_parts(constant, variables) if is_code else [self.digest(constant)]
            if operation in ("LOAD_GLOBAL", "LOAD_NAME") and argument in variables:
                value = _imported(variables[argument])
                is_module = issubclass(type(value), ModuleType)
                yield from self._module_parts(value, code.co_names) if is_module else [self.digest(value)]
            elif operation == "IMPORT_NAME":
                yield from self._imported_parts(argument.partition(".")[0] or variables.get("__package__") or "")

    def _module_parts(self, module: ModuleType, names: tuple[str, ...] = ()) -> Iterator[str]:
        """Yield a module's name. For one of the user's, add its attributes among `names`, or all if none is there."""
        yield module.__name__
        if self._note_module(module.__name__):
            members = {name: value for name, value in sorted(vars(module).items()) if not name.startswith("__")}
            used = {name: value for name, value in members.items() if name in names and value is not module}
            yield self.digest(used or members)

    def _imported_parts(self, name: str) -> Iterator[str]:
        """Yield digests of the files of a user's module that a function imports only when it is called."""
        spec = importlib.util.find_spec(name) if name and name != "__main__" else None
        if spec is not None and is_users_file(spec.origin):
            origin = Path(str(spec.origin))
            files = sorted(origin.parent.rglob("*.py")) if spec.submodule_search_locations else [origin]
            self.files.update(files)
            yield from (self.digest(file.read_bytes()) for file in files)

    def _object_parts(self, value: Any) -> Iterable[str]:
        kind = type(value)
        package = kind.__module__.partition(".")[0]
        # These differ in each process.
        if issubclass(kind, random.Random) or kind.__module__.startswith("numpy.random") or value is os.environ:
            return []
        if "torch" in sys.modules and issubclass(kind, sys.modules["torch"].Tensor):  # its pickle has an address
            content = value.detach().cpu().contiguous().reshape(-1).view(sys.modules["torch"].uint8).numpy()
            return [f"{value.dtype} {value.shape}", hashlib.sha256(content).hexdigest()]
        if package == "numpy" and kind.__name__ == "ndarray" and not value.dtype.hasobject:
            return [f"{value.dtype} {value.shape}", self.digest(value.tobytes())]
        if package == "pydantic" and kind.__name__ == "TypeAdapter":  # its schema has the addresses of classes
            return [self.digest([value._type, value._config])]
        reduce = cloudpickle.Pickler.dispatch_table.get(kind)
        state = reduce(value) if reduce else value.__reduce_ex__(4)
        if isinstance(state, str):  # the name under which it is imported
            return [str(getattr(value, "__module__", None)), state]
        state = [*state[:3], *(list(items or ()) for items in state[3:5])]  # these iterate over a container's items
        was_in_data, self._is_in_data = self._is_in_data, self._is_in_data or package in _DATA_PACKAGES
        try:
            return [self.digest(state)]
        finally:
            self._is_in_data = was_in_data

    def _note_module(self, name: str, file: str | None = None) -> bool:
        """Return whether a module is one of the user's other than the main program, and if so, remember its file."""
        file = file or getattr(sys.modules.get(name), "__dict__", {}).get("__file__")
        if name == "__main__" or not is_users_file(file):
            return False
        self.files.add(Path(str(file)))
        return True


def _outline(code: CodeType) -> list[dis.Instruction]:
    """Return the instructions with a name, a constant or an operator, once each and in the order of the source."""
    by_place = {}
    for instruction in dis.get_instructions(code):
        has_operand = instruction.opcode in (*dis.hasconst, *dis.hasname) or instruction.opname == "LOAD_SMALL_INT"
        place = tuple(instruction.positions or [None])
        if (has_operand or instruction.opname in _OPERATORS) and None not in place:
            by_place[place, instruction.opname, instruction.arg] = instruction
    return [by_place[key] for key in sorted(by_place, key=lambda key: key[0])]


def _is_filled(cell: Any) -> bool:
    try:
        return cell.cell_contents is not cell
    except ValueError:
        return False


def _hashed(parts: Iterable[str]) -> str:
    return hashlib.sha256("\0".join(parts).encode(errors="replace")).hexdigest()
