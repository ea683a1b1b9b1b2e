"""Lets NeMo 2.0.0 and megatron-core 0.9.0 be imported next to current versions of their dependencies.

The workarounds apply only while one of their modules is being imported, so other libraries do not see them.
"""

import contextlib
import sys
from collections.abc import Iterator, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType


def install_hook() -> None:
    """Apply the workarounds to all later imports of NeMo and megatron-core."""
    # After the finders that delegate to the remaining ones, such as that of wrapt's post-import hooks.
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder())


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(("nemo.", "megatron.")):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _Loader(fullname, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        with _torchscript_decorator():
            super().exec_module(module)


@contextlib.contextmanager
def _torchscript_decorator() -> Iterator[None]:
    """torch 2.16 removed `torch.jit.script`. Both libraries use it on small functions, which also run eagerly.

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
