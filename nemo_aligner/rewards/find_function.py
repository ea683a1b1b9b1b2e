"""Finds the user's functions and classes, as they and their modules would be found by a script next to them."""

import ast
import functools
import hashlib
import importlib
import importlib.util
import inspect
import io
import os
import platform
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

from nemo_aligner.common import migration
from nemo_aligner.common.secrets import shown_tool
from nemo_aligner.common.user_processes import share_with_children
from nemo_aligner.errors import ConfigError, one_line
from nemo_aligner.package_info import __package_name__
from nemo_aligner.rewards.reach import Reach, is_users_file

GRADERS = "nemo_aligner.rewards.graders"  # the package of the built-in rewards
# Follows a pickle, whose bytecode would crash another version, and precedes any `migration.ending_of_pickle`.
PYTHON_MARK = b"\nPython %d.%d" % sys.version_info[:2]
_PYTHON_OF_PICKLE = re.compile(rb"\nPython \d+\.\d+(?=(?:\n.{71})?\Z)")
_UNIMPORTABLE = "rs_reward_"  # begins the name of a module whose file no import would find
PICKLE = ".pickle"  # ends the file of a function that `nemo_aligner.train` has written


class Revision(NamedTuple):
    """Identifies a version of the user's code, by digests of its files and of its `Reach`.

    A pickle, which holds bytecode, also has the version of Python and the fingerprint of its outline.
    """

    files: str
    fingerprint: str
    python: str | None = None
    outline: str | None = None

    def differs_from(self, earlier: "Revision") -> bool:
        """Return whether both the files and what the code reaches have changed.

        Files change with a comment or a moved line, and a fingerprint with a value such as the time of the import.
        """
        if self.files == earlier.files or self.fingerprint == earlier.fingerprint:
            return False
        return self.python == earlier.python or self.outline is None or self.outline != earlier.outline


@dataclass(frozen=True)
class Source:
    """The place in the configuration that names a function; `key` is the section, `setting` its key there.

    `content`: the pickled function itself, of a program that has defined it where no other process can import it.
    It is read from the file if the target is `FILE.pickle:name`.
    """

    key: str
    target: str
    setting: str = "target"
    content: bytes | None = None

    def __post_init__(self) -> None:
        path = str(self.target).rpartition(":")[0]
        if self.content is None and path.endswith(PICKLE):
            try:
                object.__setattr__(self, "content", Path(path).read_bytes())
            except OSError as error:
                raise self.error(f"it cannot be read ({error.strerror})", "give the function from Python") from None
            if not _PYTHON_OF_PICKLE.search(self.content or b""):
                raise self.error("it does not record which Python stored it", "give it from Python again")
        if found := _PYTHON_OF_PICKLE.search(self.content or b""):
            if found[0] != PYTHON_MARK:
                pickled, own = found[0].decode().strip(), PYTHON_MARK.decode().strip()
                raise self.error(f"it was stored by {pickled}, and this is {own}", "give it from Python again")
            object.__setattr__(self, "content", found.string[: found.start()] + found.string[found.end() :])

    @property
    def folder(self) -> Path:
        """Where the user's own modules are: next to the file, or in the working directory."""
        path, is_file, _ = self.target.rpartition(":")
        return Path(path).expanduser().resolve().parent if is_file else Path.cwd()

    def error(self, problem: str, remedy: str) -> ConfigError:
        shown = shown_tool(self.target)
        return ConfigError(one_line(f"{self.key}.{self.setting}={shown!r}: {problem}; {remedy}", limit=1000))


def names_of(targets: Sequence[str]) -> dict[str, str]:
    """Several targets by the names of their functions, which are numbered if they are alike."""
    names = {}
    for target in targets:
        name = re.split(r"[:.]", str(target))[-1]
        number = next(number for number in count(1) if (name if number == 1 else f"{name}_{number}") not in names)
        names[name if number == 1 else f"{name}_{number}"] = target
    return names


def find_function(source: Source) -> Callable:
    """Import the function that `source` names, or the class whose instances can be called like one.

    Raises:
        ConfigError: if the target is malformed, cannot be found or imported, or is neither.
    """
    function = find_named(source, "function")
    if not callable(function) or (inspect.isclass(function) and "__call__" not in dir(function)):
        found = "class without __call__" if inspect.isclass(function) else type(function).__name__
        raise source.error(f"is a {found}, which cannot score responses", "name a function")
    return function


def find_named(source: Source, what: str) -> Any:
    """Import what `source` names: a `what`, as messages call it.

    Raises:
        ConfigError: if the target is malformed, or cannot be found or imported.
    """
    if source.content is not None:
        try:
            return migration.Unpickler(io.BytesIO(source.content)).load()
        except Exception as error:
            problem = f"unpickling it raised {type(error).__name__}: {error}"
            raise source.error(problem, "give it from Python, with modules that can be imported") from error
    target = source.target
    example = what.capitalize() if what == "class" else what
    remedy = f'write "package.module.{example}" or "path/to/file.py:{example}"'
    if not isinstance(target, str):
        raise source.error("is not a string", remedy)
    target = migration.current_target(target)
    path, is_file, name = target.rpartition(":")
    if not is_file:
        path, _, name = target.rpartition(".")
    well_formed = path.endswith(".py") if is_file else all(part.isidentifier() for part in path.split("."))
    if not well_formed or not name.isidentifier() or target.endswith(".py"):
        raise source.error(f"names no {what}", remedy)

    module = _import_file(source, Path(path).expanduser()) if is_file else _import_module(source, path, source.folder)
    if is_users_file(getattr(module, "__file__", None)):
        share_with_children(None if module.__name__.startswith(_UNIMPORTABLE) else module.__name__)
    if not hasattr(module, name):
        raise source.error(f"{path} has no attribute {name!r}", f"correct the {what}'s name")
    return getattr(module, name)


def is_grader_class(value: object) -> bool:
    """Whether it derives from `Grader`. Importing that class would double the start-up time of a function's process."""
    module = sys.modules.get(f"{GRADERS}.grader")
    return module is not None and inspect.isclass(value) and issubclass(value, module.Grader)


def digest_of_files(source: Source, function: Callable) -> str | None:
    """Return a digest of the function's file or pickle and of the user's modules that it uses; None without any."""
    files = files_of(source, function) if source.content is None else files_of_pickle(source)
    digest = hashlib.sha256(b"".join([source.content or b"", *map(Path.read_bytes, files)])).hexdigest()
    if source.content is not None:
        return migration.digest_of_pickle(source.content, digest)
    return digest if files else None


def revision_of(source: Source, code: Any, has_schema: bool = False) -> Revision | None:
    """Return the `Revision` of the user's function or class.

    An installed function has none. With `has_schema`, as for a tool, docstrings and annotations count too.
    """
    reach = reach_of_pickle(source) if source.content and not has_schema else Reach.of(code, has_schema)
    module = sys.modules.get(source.target.rpartition(".")[0])  # of a dotted name
    named = files_of_target(source) if module is None else [Path(str(getattr(module, "__file__", None)))]
    files = _with_imports(source, {*reach.files, *(file for file in named if is_users_file(str(file)))})
    if not (files or source.content):
        return None
    contents = [source.content or b"", repr(getattr(code, "reward_sees", None)).encode(), *map(Path.read_bytes, files)]
    digest = hashlib.sha256(b"".join(contents)).hexdigest()
    if source.content is None:
        return Revision(digest, reach.fingerprint)
    outline = Reach.of(code, has_schema, is_outline=True)
    return Revision(digest, reach.fingerprint, platform.python_version(), outline.fingerprint)


@functools.cache
def reach_of_pickle(source: Source) -> Reach:
    """Return what a pickled function uses. It stands in for the source file that such a function lacks."""
    return Reach.of(find_named(source, "function"))


def files_of_pickle(source: Source) -> list[Path]:
    """Return the user's modules that a pickled function uses, and those that they import."""
    return _with_imports(source, reach_of_pickle(source).files)


def _with_imports(source: Source, files: Iterable[Path]) -> list[Path]:
    return sorted({each for file in files for each in _with_own_modules(source, file)})


def files_of(source: Source, function: Callable) -> list[Path]:
    """The function's file and the user's modules that it imports."""
    try:
        file = inspect.getsourcefile(inspect.unwrap(function))
    except (TypeError, OSError):
        return []
    if file is None or not Path(file).is_file():
        return []
    return _with_own_modules(source, Path(file))


def files_of_target(source: Source) -> list[Path]:
    """Return the file that a target names and the user's modules that it imports, without running any of them.

    The result is empty for an installed module, and for a target that names no code.
    """
    path, is_file, _ = source.target.rpartition(":")
    file = Path(path).expanduser() if is_file else _module_file(source.folder, source.target.rpartition(".")[0] or "-")
    return _with_own_modules(source, file.resolve()) if file is not None and os.path.isfile(file) else []


def _with_own_modules(source: Source, file: Path) -> list[Path]:
    folders = [source.folder]
    if is_users_file(str(file)):  # it may have been imported from another folder than the working directory
        folders += [folder for folder in file.parents if not (folder / "__init__.py").is_file()][:1]
    own = [module for folder in folders for module in _own_modules(folder, _imported_modules(file)).values()]
    packages = [path for module in own if module.name == "__init__.py" for path in module.parent.rglob("*.py")]
    return sorted({file, *own, *packages})


def _import_module(source: Source, name: str, folder: Path) -> ModuleType:
    """Import a module that is installed or in `folder`."""
    _search_in(folder)
    file = _module_file(folder, name)
    if file is not None:
        _refuse_hidden_modules(source, folder, [name, *_imported_modules(file)])
    try:
        return importlib.import_module(name)
    except (Exception, SystemExit) as error:
        missing = error.name if isinstance(error, ModuleNotFoundError) else None
        if missing is not None and f"{name}.".startswith(f"{missing}."):
            remedy = "install it, put its folder on PYTHONPATH, or name the file as path/to/file.py:function"
            raise source.error(f"there is no module {missing!r}", remedy) from error
        raise _import_failure(source, name, error) from error


def _import_file(source: Source, file: Path) -> ModuleType:
    """Execute a file that can import what is in its folder. With relative imports, it is a module of its package."""
    if not file.is_file():
        raise source.error(f"there is no file {file.resolve()}", "correct the path")
    file = file.resolve()
    modules = _imported_modules(file)
    if any(module.startswith(".") for module in modules):
        root = next(folder for folder in file.parents if not (folder / "__init__.py").is_file())
        return _import_module(source, ".".join(file.relative_to(root).with_suffix("").parts), root)
    _search_in(file.parent)
    _refuse_hidden_modules(source, file.parent, modules)
    try:
        return _execute_file(file)
    except (Exception, SystemExit) as error:
        raise _import_failure(source, str(file), error) from error


@functools.cache
def _execute_file(file: Path) -> ModuleType:
    """Execute the file once per process, like an import, under its own name if that finds it.

    The file's folder is searched then, so that the function's own processes can import it, too.
    """
    has_name = file.stem.isidentifier() and file.stem != "__main__"
    spec = importlib.util.find_spec(file.stem) if has_name else None
    if spec is not None and spec.origin == str(file):
        return importlib.import_module(file.stem)
    spec = importlib.util.spec_from_file_location(f"{_UNIMPORTABLE}{file.stem}", file)
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses and pickle look up a class's module there
    spec.loader.exec_module(module)
    return module


def _import_failure(source: Source, name: str, error: Exception) -> ConfigError:
    is_missing = isinstance(error, ModuleNotFoundError)
    remedy = "install it in this environment, or correct its name" if is_missing else "fix that module"
    return source.error(f"importing {name} raised {type(error).__name__}: {error}", remedy)


def _search_in(folder: Path) -> None:
    """Look for modules in `folder` too: last, lest a user's file takes the place of a module that a library imports."""
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
    importlib.invalidate_caches()  # the user may have written a module since a folder was last searched


def _refuse_hidden_modules(source: Source, folder: Path, modules: list[str]) -> None:
    """Refuse a module in `folder` that `modules` name or import, if Python would import another one of its name."""
    for name, file in _own_modules(folder, modules).items():
        found = importlib.util.find_spec(name).origin
        if found is None or Path(found).resolve() != file.resolve():
            raise source.error(f"{file} cannot be imported, as {name!r} is also the module {found}", "rename yours")


def _own_modules(folder: Path, modules: list[str]) -> dict[str, Path]:
    """The modules and packages in `folder` that `modules` name or import, directly or through each other."""
    own = {}
    while modules:
        name = modules[0].partition(".")[0]  # empty for a relative import
        file = _module_file(folder, name) if name and name not in own else None
        modules = modules[1:]
        if file is not None:
            own[name] = file
            modules = modules + _imported_modules(file)
    return own


def _imported_modules(file: Path) -> list[str]:
    """What a file imports, also within functions; relative names begin with a dot."""
    try:
        nodes = list(ast.walk(ast.parse(file.read_bytes())))
    except (SyntaxError, ValueError):  # reported when it is imported
        return []
    modules = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    return modules + ["." * node.level + (node.module or "") for node in nodes if isinstance(node, ast.ImportFrom)]


def _module_file(folder: Path, name: str) -> Path | None:
    """The file of the module `name`, if `folder` has it."""
    if name.partition(".")[0] == __package_name__:  # in a clone, these are our sources, and no module of the user's
        return None
    path = folder.joinpath(*name.split("."))
    files = (path / "__init__.py", path.with_name(f"{path.name}.py"))  # in Python's order
    return next((file for file in files if file.is_file()), None)
