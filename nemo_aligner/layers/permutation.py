"""Sorts tokens by their experts and back, with a gather in both the forward and the backward pass.

Autograd's own backward pass of indexing cannot know that the rows are a permutation, so it sorts the indices again and
accumulates.

Legend: M tokens, K copies of each, C = M * K rows, H hidden size.
"""

from typing import Any, NamedTuple

import torch


class Permutation(NamedTuple):
    """A permutation of rows: `order_C` has the source of each row, and `places_C` its destination. Both are int64."""

    order_C: torch.Tensor
    places_C: torch.Tensor

    @classmethod
    def of(cls, order_C: torch.Tensor) -> "Permutation":
        rows_C = torch.arange(len(order_C), device=order_C.device)
        return cls(order_C, torch.empty_like(order_C).index_copy_(0, order_C, rows_C))

    def apply(self, x_MH: torch.Tensor, num_copies: int = 1) -> torch.Tensor:
        """Return the rows repeated and permuted, [C, H]: `x_MH.repeat_interleave(num_copies, 0)[order_C]`."""
        return _Gather.apply(x_MH, self.order_C, self.places_C, num_copies)

    def undo(self, x_CH: torch.Tensor) -> torch.Tensor:
        """Return permuted rows in their original order, [C, H]."""
        return _Gather.apply(x_CH, self.places_C, self.order_C, 1)


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, x_MH: torch.Tensor, order_C: torch.Tensor, places_C: torch.Tensor, num_copies: int
    ) -> torch.Tensor:
        ctx.save_for_backward(places_C)
        ctx.shape = len(x_MH), num_copies
        return x_MH.index_select(0, order_C if num_copies == 1 else order_C // num_copies)

    @staticmethod
    def backward(ctx: Any, grad_CH: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        grad_MKH = grad_CH.index_select(0, ctx.saved_tensors[0]).unflatten(0, ctx.shape)
        return grad_MKH[:, 0] if ctx.shape[1] == 1 else grad_MKH.sum(1), None, None, None
