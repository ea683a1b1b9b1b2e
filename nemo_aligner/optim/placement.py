"""Moves an optimizer's state between the GPU and the host, and tracks where it is."""

import contextlib
from collections.abc import Callable, Iterable

import torch

from nemo_aligner.optim.offload import OptimizerOffload


class StatePlacement:
    """Moves the optimizer state and records where it is. Each method may be called in any state.

        on the GPU    `manager` is None
        on the host   `manager` is the context manager that `offload` has entered
        prefetching   as on the host, and `is_prefetching`; the state must not be read before `onload`

    Args:
        state_tensors: returns the tensors of the state that can be offloaded.

    Attributes:
        copies: makes the copies between GPU and host.
    """

    def __init__(self, state_tensors: Callable[[], Iterable[torch.Tensor]]):
        self.copies = OptimizerOffload(state_tensors)
        self.manager: contextlib.AbstractContextManager | None = None
        self.is_prefetching = False

    def offload(self, is_enabled: bool) -> None:
        """Move the state to the host, even while it is being prefetched. Unless `is_enabled`, only record the call."""
        if self.manager is None:
            self.manager = self.copies if is_enabled else contextlib.nullcontext()
        self.manager.__enter__()
        self.is_prefetching = False

    def prefetch(self) -> None:
        """Start copying the offloaded optimizer state to the GPU, without waiting for the copies.

        If the GPU has too little memory, the state stays on the host until `onload` moves it.
        """
        self.is_prefetching = True
        if self.manager is not None:
            with contextlib.suppress(torch.OutOfMemoryError):
                self.copies.start_onload()

    def onload(self) -> None:
        """Move the optimizer state back to the GPU. If that raises `torch.OutOfMemoryError`, it stays on the host."""
        if self.manager is not None:
            self.manager.__exit__(None, None, None)
            self.manager = None
        self.is_prefetching = False
