"""A batch's columns at the trained tokens of one micro-batch, as `token_losses` receives them.

Shapes: B sequences, S their padded length, T the trained tokens of the micro-batch.
"""

from collections.abc import Iterator, Mapping
from numbers import Real

import numpy as np
import torch

from nemo_aligner.common.device import current_device
from nemo_aligner.common.tensors import to_device_async

_APPLIED = ("mask", "weights")


class TokenColumns(Mapping[str, torch.Tensor]):
    """Maps a column's name to its value for each trained token, [T] on the device, which is gathered on access.

    A column has one value per sequence, [B] or [B, 1], or one per entry of the mask, [B, S - 1]. `response_tokens`
    gives the ids of the trained tokens.

    Args:
        rows, positions: int64 [T] on the CPU; the index of each trained token in the batch's mask.
    """

    def __init__(self, batch: Mapping, rows: torch.Tensor, positions: torch.Tensor):
        self._batch = batch
        self.rows = rows
        self._positions = positions

    def part(self, tokens: slice) -> "TokenColumns":
        return TokenColumns(self._batch, self.rows[tokens], self._positions[tokens])

    def __getitem__(self, name: str) -> torch.Tensor:
        if (column := self._per_token(name)) is None:
            raise self._error(name)
        if column.is_cpu:
            return to_device_async(column[self.rows, self._positions], current_device())
        return column[to_device_async(self.rows, column.device), to_device_async(self._positions, column.device)]

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self._per_token(name) is not None

    def __iter__(self) -> Iterator[str]:
        return (name for name in self._batch if name in self)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def _per_token(self, name: str) -> torch.Tensor | None:
        """Return a view of a column as [B, S - 1]; None if there is no such column, or it has another form."""
        column, (num_rows, width) = self._batch.get(name), self._batch["mask"].shape
        if name == "response_tokens":
            return self._batch[name][:, 1:]
        if isinstance(column, np.ndarray | list | tuple) and all(isinstance(each, Real | np.bool_) for each in column):
            column = torch.as_tensor(column)
        if name in _APPLIED or not isinstance(column, torch.Tensor):
            return None
        if column.shape in ((num_rows,), (num_rows, 1)):
            return column.reshape(num_rows, 1).expand(num_rows, width)
        return column if column.shape == (num_rows, width) else None

    def _error(self, name: str) -> Exception:
        if name in _APPLIED:
            return KeyError(f"{name} is no column of token_losses, because the library multiplies each loss by it")
        if name not in self._batch:
            return KeyError(f"the batch has no column {name!r}; token_losses can read {', '.join(self)}")
        column = self._batch[name]
        found = list(column.shape) if isinstance(column, torch.Tensor) else f"a {type(column).__name__}"
        num_rows, width = self._batch["mask"].shape
        return ValueError(
            f"the batch's column {name!r} is {found}; token_losses needs a tensor with one value per sequence, "
            f"[{num_rows}], or with the shape of the mask, [{num_rows}, {width}]"
        )
