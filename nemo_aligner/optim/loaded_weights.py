"""Decides whether master weights outlast the loading of weights.

Small updates live only in the master weights, which still round to the initial bf16 values. After a script has returned
to those values, they would carry one trial's training into the next. But they must stay if a script swaps other weights
in and out again, or loads the optimizer's state too.
"""

from collections.abc import Sequence

import torch
from torch.nn import Parameter

from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.optim.copies import checksums


class LoadedWeights:
    """Records whether a script has loaded weights or master weights since the last optimizer step."""

    def __init__(self) -> None:
        self._checksums_before: torch.Tensor | None = None
        self._has_loaded_masters = False

    def before_weights(self, parameters: Sequence[Parameter]) -> None:
        if self._checksums_before is None:
            self._checksums_before = checksums(parameters)

    def after_masters(self) -> None:
        self._has_loaded_masters = True

    def have_outdated_masters(self, parameters: Sequence[Parameter]) -> bool:
        """Return whether any rank has loaded other weights without master weights, and start anew. Collective."""
        before = None if self._has_loaded_masters else self._checksums_before
        has_changed = before is not None and not torch.equal(before, checksums(parameters))
        self._checksums_before = None
        self._has_loaded_masters = False
        return bool(over_ranks("MAX", int(has_changed)))
