"""Writes a call's data and functions to files that the command can read.

The same call gives the same names, so it resumes its job. Data is named by its content, so it replaces no other data.
A function is named by its name, because its pickle changes with each kernel; the earlier pickle is set aside.
"""

import contextlib
import hashlib
import inspect
import io
import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from types import CodeType
from typing import Any

from nemo_aligner.api.keywords import CODE, DATA
from nemo_aligner.data.files.in_memory import listed
from nemo_aligner.environments.pickling import pickled
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.find_function import PICKLE
from nemo_aligner.storage.run_lock import LOCK, lock_folder


class Inputs:
    """The folder of a call's files. It is created and locked when the first one is written."""

    def __init__(self, folder: Path, keyword: str):
        self._folder, self._keyword, self._written = folder, keyword, list[Path]()
        self._created, self._replaced = list[Path](), dict[Path, Path]()  # the latter maps to the earlier version
        self._lock: int | None = None
        self.codes: list[CodeType] = []  # of the pickled functions

    def as_names(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the keywords' values, with the names of files in place of data, functions and a response format."""
        names = dict(values)
        for keyword, value in values.items():
            if keyword in DATA:
                names[keyword] = self.data(keyword, value)
            elif keyword in CODE:
                is_list = isinstance(value, list | tuple)
                names[keyword] = [self._code(keyword, x) for x in value] if is_list else self._code(keyword, value)
            elif keyword == "response_format" and isinstance(value, Mapping):
                names[keyword] = self._write_data(keyword, ".json", json.dumps(value).encode())
        return names

    def data(self, keyword: str, data: Any) -> Any:
        """Return the data's path or paths. Raises TypeError unless it is a table or list, and ConfigError if empty."""
        is_list = isinstance(data, list | tuple) and len(data) > 0
        if isinstance(data, str | os.PathLike) or (is_list and all(isinstance(x, os.PathLike) for x in data)):
            return data
        if is_list and all(isinstance(each, str) and os.path.exists(each) for each in data):
            raise TypeError(f"{keyword}: a list of texts holds prompts; give files as a list of pathlib.Path objects")
        datasets = sys.modules.get("datasets")
        if datasets is not None and isinstance(data, datasets.Dataset) and data.format["type"] != "custom":
            data = data.with_format(None)
            if any(isinstance(each, datasets.ClassLabel) for each in data.features.values()):
                return self._write_data(keyword, ".parquet", _as_parquet(data))  # JSON would lose the labels' names
        if not hasattr(data, "__iter__"):
            raise TypeError(f"{keyword} cannot be a {type(data).__name__}; give a path, a list, a table or a dataset")
        if not (rows := [row if isinstance(row, dict) else {"prompt": row} for row in listed(data, keyword)]):
            raise ConfigError(f"{keyword} has no rows")
        return self._write_data(keyword, ".jsonl", b"".join(json.dumps(row).encode() + b"\n" for row in rows))

    def _code(self, keyword: str, code: Any) -> Any:
        """Return the name by which the command finds a function or class: that of its module, or of its pickle."""
        if not (callable(code) or isinstance(code, Mapping)):
            return code
        inner = getattr(code, "func", code)  # of a partial function
        name, module = getattr(inner, "__name__", type(inner).__name__), inspect.getmodule(code)
        if _is_importable(module) and getattr(module, name, None) is code:
            return f"{module.__name__}.{name}"  # type: ignore[union-attr]
        name = name if name.isidentifier() else keyword
        try:
            content = pickled(code, self.codes)
        except Exception as error:  # an object's own pickling can raise anything
            raise TypeError(
                f"{keyword}: {name} runs in another process, but uses an object that cannot be copied there ({error}); "
                "create that object within the function, or in the __init__ of a class that you give in its place"
            ) from error
        number = 1 + sum(path.name.startswith(keyword) for path in self._written)
        return f"{self._write(f'{keyword}_{number}_{name}{PICKLE}', content)}:{name}"

    def _write_data(self, keyword: str, suffix: str, content: bytes) -> Path:
        return self._write(f"{keyword}_{_digest(content)}{suffix}", content)

    def _write(self, name: str, content: bytes) -> Path:
        if not self._written:
            self._lock = lock_folder(self._folder, self._keyword)
        self._written.append(path := self._folder / name)
        if (earlier := path.read_bytes() if path.is_file() else None) == content:
            return path
        (partial := path.with_name(f".partial-{name}")).write_bytes(content)
        if earlier is None:
            self._created.append(path)
        else:
            self._replaced[path] = path.replace(path.with_name(f"earlier_{_digest(earlier)}_{name}"))
        return partial.replace(path)

    def keep(self) -> None:
        """Have `close` leave this call's files."""
        self._created.clear()
        self._replaced.clear()

    def close(self) -> None:
        """Undo this call's changes to the folder, unless they are kept; unlock it, and delete it if it is empty."""
        for path in self._created:
            path.unlink(missing_ok=True)
        for path, earlier in self._replaced.items():
            earlier.replace(path)
        if self._lock is not None:
            (self._folder / LOCK).unlink(missing_ok=True)
            os.close(self._lock)
            with contextlib.suppress(OSError):
                (self._folder / LOCK).parent.rmdir()
                self._folder.rmdir()


def inputs_beside(path: Path, keyword: str) -> contextlib.AbstractContextManager[Inputs]:
    """Return a context with the `Inputs` of the job that writes to `path`, which the caller has given as `keyword`."""
    return contextlib.closing(Inputs(path.parent / f"{path.name}_from_python", keyword))


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:8]


def _is_importable(module: Any) -> bool:
    """Return whether another process with this one's `sys.path` finds the same module under its name."""
    if module is None or module.__name__ == "__main__" or getattr(module, "__file__", None) is None:
        return False
    stem = Path(*module.__name__.split("."))
    files = (Path(folder, file) for folder in sys.path for file in (f"{stem}.py", stem / "__init__.py"))
    return any(file.resolve() == Path(module.__file__).resolve() for file in files)


def _as_parquet(dataset: Any) -> bytes:
    dataset.to_parquet(file := io.BytesIO())
    return file.getvalue()
