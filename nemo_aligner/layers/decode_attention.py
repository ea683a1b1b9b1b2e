"""Attention of each row's newest token to its keys and values in the cache, its own included.

Legend: B rows, G key/value groups of Q queries, X = Q + 2, R = B * Q, D channels per head, P pages of S positions, N
pages and T positions of a row.
"""

from collections.abc import Callable
from typing import Any

import torch

from nemo_aligner.layers.attend import softcapped, softmax_with_sinks
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.dispatch import with_kernel

# From a layer's heads [B, G, X, D], its keys and values [P, G, S, D] and its options to the context [B, G * Q * D].
Planned = Callable[[torch.Tensor, torch.Tensor, torch.Tensor, AttentionOptions], torch.Tensor]
_MOST_GROUPS = 8  # of rows that share pages; each takes its own operations in every layer


@with_kernel
def plan_attention(
    position_B: torch.Tensor, table_BN: torch.Tensor, keys_PGSD: torch.Tensor, num_queries: int, window: int | None,
    has_sinks: bool = False, longest_part: int = 0,
) -> tuple[torch.Tensor, Planned]:  # fmt: skip
    """Prepare the attention of one decode step, once for all layers with this sliding `window`.

    Return the KV page of each row's newest token, int64 [B], and the function that computes a layer's attention.
    `longest_part` is the room of a row for its prompt or for its response, whichever is larger; it affects only speed.
    """
    page_size = keys_PGSD.size(2)
    groups = [
        _Rows(position_B, table_BN, page_size, window, *each) for each in _sharing(position_B, table_BN, page_size)
    ]

    def attend(
        heads_BGXD: torch.Tensor, keys_PGSD: torch.Tensor, values_PGSD: torch.Tensor, options: AttentionOptions
    ) -> torch.Tensor:
        query_BGQD = heads_BGXD[:, :, :num_queries] * options.scale_for(keys_PGSD)
        if len(groups) == 1:
            return groups[0].attend(query_BGQD, keys_PGSD, values_PGSD, options).flatten(1)
        context_BGQD = torch.empty_like(query_BGQD)
        for group in groups:
            context_BGQD[group.rows] = group.attend(query_BGQD[group.rows], keys_PGSD, values_PGSD, options)
        return context_BGQD.flatten(1)

    return table_BN.gather(1, position_B[:, None] // page_size).squeeze(1).long(), attend


def _sharing(position_B: torch.Tensor, table_BN: torch.Tensor, page_size: int) -> list[tuple[Any, int]]:
    """Group the sequences (rows) of a decode step whose KV cache begins with the same pages.

    Return each group's rows, as an index or a slice, with the number of leading pages that they all have in common. The
    remaining rows form one group with 0 shared pages.
    """
    if table_BN.size(1) == 1:
        return [(slice(None), 0)]
    _, group_B, counts = table_BN[:, 0].unique(return_inverse=True, return_counts=True)
    groups, is_left_B = [], torch.ones_like(position_B, dtype=torch.bool)
    for number in counts.argsort(descending=True, stable=True)[:_MOST_GROUPS].tolist():
        rows = (group_B == number).nonzero().squeeze(1)
        full_RN = table_BN[rows, : int(position_B[rows].min()) // page_size]
        num_shared = int((full_RN == full_RN[:1]).all(dim=0).cumprod(0).sum())
        if len(rows) > 1 and num_shared:
            groups.append((rows, num_shared))
            is_left_B[rows] = False
    return groups + ([(is_left_B.nonzero().squeeze(1), 0)] if is_left_B.any() else [])


class _Rows:
    """A group of rows in a decode step, whose first `num_shared` KV pages are read once for all of them."""

    def __init__(
        self, position_B: torch.Tensor, table_BN: torch.Tensor, page_size: int, window: int | None, rows: Any,
        num_shared: int,
    ):  # fmt: skip
        self.rows, self._has_whole_rows = rows, table_BN.size(1) == 1
        length, self._start = int(position_B[rows].max()) + 1, num_shared * page_size
        self._shared_1N = table_BN[rows][:1, :num_shared]
        self._own_BN = table_BN[rows, num_shared : -(-length // page_size)]
        self._first_masked = self._start if window is None else 0
        distance_BT = position_B[rows, None] - torch.arange(self._first_masked, length).to(position_B)
        is_blocked_BT = distance_BT < 0 if window is None else (distance_BT < 0) | (distance_BT > window)
        self._is_blocked_B11T = is_blocked_BT[:, None, None]
        self._num_own = length - self._start

    def attend(
        self, query_BGQD: torch.Tensor, keys_PGSD: torch.Tensor, values_PGSD: torch.Tensor, options: AttentionOptions
    ) -> torch.Tensor:
        """Return the attention output [B, G, Q, D] of queries that are already scaled.

        For so few queries, GEMMs are faster on a CPU than fused attention.
        """
        num_rows, start = len(query_BGQD), self._start
        scores_BGQT = (self._own(keys_PGSD) @ query_BGQD.mT).mT
        if start:
            shared_GRT = query_BGQD.transpose(0, 1).flatten(1, 2) @ in_pages(keys_PGSD, self._shared_1N)[0].mT
            scores_BGQT = torch.cat([shared_GRT.unflatten(1, (num_rows, -1)).transpose(0, 1), scores_BGQT], dim=3)
        scores_BGQT = softcapped(scores_BGQT, options.softcap).contiguous()
        scores_BGQT[..., self._first_masked :].masked_fill_(self._is_blocked_B11T, -torch.inf)
        sinks_GQ1 = None if options.sinks is None else options.sinks.view(-1, query_BGQD.size(2), 1)
        weights_BGQT = softmax_with_sinks(scores_BGQT, sinks_GQ1)
        context_BGQD = weights_BGQT[..., start:] @ self._own(values_PGSD)
        if start:
            weights_GRT = weights_BGQT[..., :start].transpose(0, 1).flatten(1, 2)
            shared_GRD = weights_GRT @ in_pages(values_PGSD, self._shared_1N)[0]
            context_BGQD += shared_GRD.unflatten(1, (num_rows, -1)).transpose(0, 1)
        return context_BGQD

    def _own(self, cached_PGSD: torch.Tensor) -> torch.Tensor:
        """Return each sequence's cached keys or values [B, G, T, D] after the prefix pages that the group shares.

        If one page holds a whole sequence, the result is a view, because the `Scheduler` keeps such pages in batch
        order.
        """
        rows_BGTD = cached_PGSD[: len(self._own_BN)] if self._has_whole_rows else in_pages(cached_PGSD, self._own_BN)
        return rows_BGTD[:, :, : self._num_own]


def in_pages(cached_PGSD: torch.Tensor, table_BN: torch.Tensor) -> torch.Tensor:
    """Gather each row's keys or values from the KV pages that `table_BN` lists for it, as [B, G, T, D]."""
    num_groups = cached_PGSD.size(1)
    index_BGN = table_BN.long()[:, None] * num_groups + torch.arange(num_groups, device=table_BN.device)[:, None]
    return (
        cached_PGSD.flatten(0, 1)
        .index_select(0, index_BGN.flatten())
        .view(len(table_BN), num_groups, -1, cached_PGSD.size(3))
    )
