"""Lets NeMo 2.0.0 and megatron-core 0.9.0 be imported next to current versions of their dependencies.

The workarounds apply only while one of their modules is being imported, so other libraries do not see them.
"""

import builtins
import contextlib
import functools
import os
import runpy
import sys
import tempfile
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType, SimpleNamespace
from typing import Any, NoReturn

_PREFIXES = ("nemo.", "megatron.")
# NeMo imports these for translation, retrieval and other models that we never build, and megatron-core imports zarr
# to write that format.
UNUSED_PACKAGES = (
    "braceexpand", "faiss", "h5py", "ijson", "jieba", "matplotlib", "opencc", "pangu", "rouge_score", "sacrebleu",
    "webdataset", "zarr",
)  # fmt: skip
# Names that NeMo imports, and that transformers 5, Lightning 2.6 and pangu 5 have removed.
REMOVED_NAMES = {
    "transformers": "TRANSFORMERS_CACHE",
    "transformers.models.bert.tokenization_bert": "BasicTokenizer",
    "pytorch_lightning.loggers": "NeptuneLogger",
    "pangu": "spacing",
}


def install_hook() -> None:
    """Install the import hook that lets NeMo and megatron-core be imported with their current dependencies."""
    # After the finders that delegate to the remaining ones, such as that of wrapt's post-import hooks.
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder())
    sys.meta_path.append(_MissingMegatron())


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(_PREFIXES):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = PatchingLoader(fullname, spec.loader.path)
        return spec


class _MissingMegatron(MetaPathFinder):
    """Warns that megatron-core is not installed. It is the last finder, so it is asked only if all others failed."""

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> None:
        if fullname == "megatron":
            from nemo_aligner.compat.megatron.install import MISSING

            warnings.warn(MISSING, stacklevel=2)  # NeMo would swallow an ImportError


class PatchingLoader(SourceFileLoader):
    """A loader that executes a module of NeMo or megatron-core with the import workarounds in place."""

    def get_code(self, fullname: str) -> CodeType | None:
        with warnings.catch_warnings():  # Python 3.12 warns of NeMo's invalid escape sequences when it compiles them
            warnings.simplefilter("ignore", SyntaxWarning)
            return super().get_code(fullname)

    def exec_module(self, module: ModuleType) -> None:
        _silence_warnings()
        with _torchscript_decorator(), _placeholders():
            if module.__name__ == "megatron.core.datasets.retro.external_libs":  # it bypasses import statements
                vars(module).update(
                    {name: __import__(name, vars(module)) for name in ("faiss", "h5py", "transformers")}
                )
            else:
                super().exec_module(module)


@functools.cache
def _silence_warnings() -> None:
    """Run `quiet_imports.py` by its path, because a program may import NeMo without importing this package."""
    runpy.run_path(str(Path(__file__).with_name("quiet_imports.py")))


@contextlib.contextmanager
def _torchscript_decorator() -> Iterator[None]:
    """Provide a no-op `torch.jit.script` within the context, if torch lacks it.

    torch 2.16 removed `torch.jit.script`. NeMo and megatron-core use it on small functions, which also run eagerly.

    Removal: with a NeMo and a megatron-core that do not use TorchScript.
    """
    import torch

    if hasattr(torch.jit, "script"):
        yield
        return
    torch.jit.script = lambda function: function
    try:
        yield
    finally:
        del torch.jit.script


@contextlib.contextmanager
def _placeholders() -> Iterator[None]:
    """Make NeMo's imports of missing packages and names return placeholders within the context, instead of failing.

    This applies to `UNUSED_PACKAGES`, which only NeMo's other models need, and to `REMOVED_NAMES`, which newer
    libraries have removed.

    Entries in `sys.modules` would make other libraries believe that the packages are installed. Removal: with a NeMo
    that imports its models lazily and supports transformers 5 and Lightning 2.6.
    """
    original = builtins.__import__
    if getattr(original, "func", None) is not _import:
        builtins.__import__ = functools.partial(_import, original)
    try:
        yield
    finally:
        builtins.__import__ = original


def _import(
    original: Callable[..., ModuleType],
    name: str,
    globals: Mapping[str, Any] | None = None,
    locals: Mapping[str, Any] | None = None,
    fromlist: Sequence[str] | None = (),
    level: int = 0,
) -> Any:
    is_for_nemo = str((globals or {}).get("__name__")).startswith(_PREFIXES)
    try:
        module = original(name, globals, locals, fromlist, level)
    except ModuleNotFoundError as error:
        if is_for_nemo and error.name in UNUSED_PACKAGES and error.name == name.partition(".")[0]:
            return _Placeholder(error.name, (), {"problem": f"{error.name}; run: pip install {error.name}"})
        raise
    if is_for_nemo and fromlist and REMOVED_NAMES.get(name) in fromlist:
        return SimpleNamespace(**{each: _attribute(module, each) for each in fromlist})
    return module


def _attribute(module: ModuleType, name: str) -> Any:
    if name == "TRANSFORMERS_CACHE":  # on import, NeMo makes a folder beside it, and HF_HOME may be read-only
        return os.path.join(tempfile.gettempdir(), "hub")
    problem = f"{module.__name__}.{name}, which the installed version has removed"
    return getattr(module, name, _Placeholder(name, (), {"problem": problem}))


class _Placeholder(type):
    """Stands for a module, class or function in annotations and `isinstance` checks, and raises when it is called."""

    problem: str

    def __getattr__(cls, name: str) -> "_Placeholder":
        if name.startswith("_"):
            raise AttributeError(name)
        return cls

    def __call__(cls, *args: object, **kwargs: object) -> NoReturn:
        raise ImportError(f"this part of NeMo needs {cls.problem}")
