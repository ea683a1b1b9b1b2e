"""The reference policy of a KL penalty: the trainable weights that a run started from."""

import contextlib
from collections.abc import Iterable, Iterator

import torch


class ReferenceWeights:
    """A host copy of the trainable parameters, taken at construction. With LoRA, these are only the adapters."""

    def __init__(self, parameters: Iterable[torch.nn.Parameter]):
        self._copies = [(each, each.detach().to("cpu", copy=True)) for each in parameters if each.requires_grad]

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Swap in the reference policy's weights within the block. Meanwhile, a GPU holds both sets of weights.

        The parameters' own memory is not written, so optimizer buffers and CUDA graphs that point into it stay valid.
        """
        own = [parameter.data for parameter, _ in self._copies]
        try:
            for parameter, copy in self._copies:
                parameter.data = copy.to(parameter.device)
            yield
        finally:
            for (parameter, _), data in zip(self._copies, own, strict=True):
                parameter.data = data
