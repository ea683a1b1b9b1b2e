"""An operation is written twice: with torch in this folder, and under the same names as a kernel in `kernels/`."""

import functools
import importlib.metadata
from collections.abc import Callable
from typing import Any, TypeVar, cast

import torch
from packaging.version import Version

from nemo_aligner.device import triton_problem

Operation = TypeVar("Operation", bound=Callable)

_module = functools.cache(importlib.import_module)  # when it is needed: Triton is installed only where there is a GPU


def has_kernels(x: torch.Tensor) -> bool:
    return x.is_cuda and triton_problem() is None


@functools.cache
def linear_attention_problem() -> str | None:
    """Why the kernels of flash-linear-attention cannot be used, with the fix; None if they can."""
    fix = "pip install 'fla-core>=0.6.2,<0.7'"
    try:
        version = Version(importlib.metadata.version("fla-core"))
    except importlib.metadata.PackageNotFoundError:
        return f"flash-linear-attention is not installed ({fix})"
    # We call one of its inner functions. The extra in pyproject.toml has the same bounds.
    return None if Version("0.6.2") <= version < Version("0.7") else f"fla-core {version} is not supported ({fix})"


def with_kernel(in_torch: Operation, module: str = "") -> Operation:
    """Have the kernel take its place where the first argument is on a GPU, unless it returns `NotImplemented`.

    `module` has the kernel of an operation outside this folder.
    """
    module = module or in_torch.__module__.replace(".layers.", ".layers.kernels.")

    @functools.wraps(in_torch)
    def operation(x: torch.Tensor, *args: Any) -> Any:
        result = getattr(_module(module), in_torch.__name__)(x, *args) if has_kernels(x) else NotImplemented
        return in_torch(x, *args) if result is NotImplemented else result

    return cast(Operation, operation)
