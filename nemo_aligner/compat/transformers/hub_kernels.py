"""Keeps transformers from fetching and importing kernels from the Hugging Face hub while it loads a model.

`trust_remote_code=False` does not cover kernels, and `USE_HUB_KERNELS=0` covers only some of them. Removal: when one of
the two covers all (not in 5.27).
"""

import contextlib
from collections.abc import Iterator
from typing import Any, NoReturn
from unittest import mock

from transformers.integrations import hub_kernels

# The values of `quant_method` whose layers fetch a kernel only when they are called.
FETCH_WHEN_CALLED = ("eetq", "gguf", "metal", "nvfp4")


@contextlib.contextmanager
def without_hub_kernels() -> Iterator[None]:
    """Keep transformers from finding Hub kernels within the context. Layers with an optional kernel use PyTorch."""
    with mock.patch.object(hub_kernels, "get_kernel_hub", _refuse, create=True):
        yield


def drop_named_kernels_(config: Any) -> None:
    """Reset the attention and experts implementations of a transformers `config` to None, in place.

    A config.json may name a kernel from the Hugging Face hub there, which transformers would download.
    """
    config._attn_implementation = config._experts_implementation = None


def _refuse(name: str, **_: Any) -> NoReturn:
    raise FileNotFoundError(f"it needs the kernel {name} from the Hugging Face hub, and downloaded code is not run")
