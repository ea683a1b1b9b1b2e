"""Defers what NeMo 2.0.0, megatron-core 0.9.0 and Lightning import for features that a GPT model does not use.

These are NeMo's other NLP and speech models, all metrics of torchmetrics, scikit-learn, SciPy, and torch's
compiler: about half of the import time. The modules listed here run without the top-level statements that import them,
and each name that these would define is imported on first use instead. Removal: with libraries that import lazily.
"""

import ast
import functools
import importlib.metadata
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from nemo_aligner.compat.imports import PatchingLoader

_NLP = "nemo.collections.nlp"
# Their `__init__.py` imports all their contents. Any module in them can be imported first, without a failing cycle.
_PACKAGES = (
    "nemo.collections.common", "nemo.collections.common.metrics", "nemo.collections.common.tokenizers", _NLP,
    f"{_NLP}.data", f"{_NLP}.data.language_modeling", f"{_NLP}.data.language_modeling.megatron", f"{_NLP}.models",
    f"{_NLP}.models.language_modeling", f"{_NLP}.modules", f"{_NLP}.modules.common",
    f"{_NLP}.modules.common.huggingface",
)  # fmt: skip
# Modules that only call what they import from these packages, or read its attributes, and only within functions.
_CALLERS = {
    "nemo.collections.common.tokenizers.column_coder": ("sklearn",),
    f"{_NLP}.modules.common.text_generation_strategy": ("transformers",),
    f"{_NLP}.parts.utils_funcs": ("sklearn", "matplotlib"),
    f"{_NLP}.modules.common.huggingface.huggingface_utils": ("transformers", f"{_NLP}.modules.common.huggingface"),
}
_WITH_JIT_FUSER = ("megatron.core.jit", f"{_NLP}.modules.common.megatron.utils")  # their name for `torch.compile`
_TESTED_TORCHMETRICS = "1.9."  # other versions may have other import cycles

Origins = dict[str, tuple[str, str]]  # for each imported name: its module, and its name there


def install_hook() -> None:
    """Apply to later imports. Call it before `imports.install_hook`, whose finder takes all modules of NeMo."""
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder())


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if (rewrite := _rewrite_of(fullname)) is None:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _RewritingLoader(fullname, spec.loader.path, rewrite)
        return spec


Rewrite = Callable[[ModuleType, ast.Module], None]  # removes statements, and gives the module their replacements


def _rewrite_of(name: str) -> Rewrite | None:
    if name == "torchmetrics" and "nemo" in sys.modules:  # without NeMo, as in a reward, it is imported to be used
        versions = (each.version for each in importlib.metadata.distributions(name=name))
        return _defer_metrics if next(versions, "").startswith(_TESTED_TORCHMETRICS) else None
    if name in _PACKAGES:
        return _defer_contents
    if name in _CALLERS:
        return _defer_callees
    return _defer_compiler if name in _WITH_JIT_FUSER else None


class _RewritingLoader(PatchingLoader):
    def __init__(self, fullname: str, path: str, rewrite: Rewrite):
        super().__init__(fullname, path)
        self._rewrite = rewrite
        self._code: CodeType | None = None

    def exec_module(self, module: ModuleType) -> None:
        source = ast.parse(self.get_data(self.path))
        self._rewrite(module, source)
        self._code = compile(source, self.path, "exec")
        super().exec_module(module)

    def get_code(self, fullname: str) -> CodeType | None:
        return self._code or super().get_code(fullname)


def _defer_contents(package: ModuleType, source: ast.Module) -> None:
    used = {node.id for node in ast.walk(source) if isinstance(node, ast.Name)} | {"*"}
    origins = _remove_imports(source, lambda module, names: used.isdisjoint(names))

    def attribute(name: str) -> Any:
        if name in origins and origins[name][0] != package.__name__:
            return vars(package).setdefault(name, _imported(*origins[name]))
        if name == "__all__":  # for `import *`
            return [each for each in dir(package) if not each.startswith("_")]
        # The removed imports would have made submodules attributes, too.
        if name.isidentifier() and not name.startswith("__") and PathFinder.find_spec(name, package.__path__):
            return importlib.import_module(f"{package.__name__}.{name}")
        raise AttributeError(f"module {package.__name__!r} has no attribute {name!r}")

    vars(package).update(__getattr__=attribute, __dir__=lambda: sorted({*vars(package), *origins}))


def _defer_metrics(package: ModuleType, source: ast.Module) -> None:
    _defer_contents(package, source)
    # It patches scipy.signal for a package that only its own tests call.
    source.body = [statement for statement in source.body if "scipy.signal" not in ast.unparse(statement)]
    source.body += ast.parse("__import__('torchmetrics.utilities')").body  # its import cycle works only from this side


def _defer_callees(module: ModuleType, source: ast.Module) -> None:
    origins = _remove_imports(source, lambda origin, names: origin.startswith(_CALLERS[module.__name__]))
    vars(module).update({name: _Deferred(*origin) for name, origin in origins.items()})


def _defer_compiler(module: ModuleType, source: ast.Module) -> None:
    source.body = [statement for statement in source.body if "jit_fuser" not in _assigned_names(statement)]
    vars(module).update(jit_fuser=_compiled_on_first_call)


def _assigned_names(statement: ast.stmt) -> Iterator[str]:
    return (node.id for node in ast.walk(statement) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))


def _remove_imports(source: ast.Module, is_deferred: Callable[[str, Origins], bool]) -> Origins:
    """Remove the top-level `from module import names` for which `is_deferred(module, names)`; returns their names."""
    origins: Origins = {}
    for statement in [*source.body]:
        if isinstance(statement, ast.ImportFrom) and statement.module is not None and statement.level == 0:
            names = {alias.asname or alias.name: (statement.module, alias.name) for alias in statement.names}
            if is_deferred(statement.module, names):
                origins |= names
                source.body.remove(statement)
    return origins


def _imported(module: str, name: str) -> Any:
    return getattr(__import__(module, fromlist=[name]), name)


class _Deferred:
    """Stands for a function, class or module, which is imported when it is called or an attribute of it is read."""

    def __init__(self, module: str, name: str):
        self._origin = module, name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # `copy`, `inspect` and others probe all objects for such names
            raise AttributeError(name)
        return getattr(_imported(*self._origin), name)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return _imported(*self._origin)(*args, **kwargs)


def _compiled_on_first_call(function: Callable[..., Any]) -> Callable[..., Any]:
    import torch

    compiled = functools.cache(lambda: torch.compile(function))

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        # Some of these functions call others, which the compiler then traces as they are.
        return (function if torch.compiler.is_compiling() else compiled())(*args, **kwargs)

    return call
