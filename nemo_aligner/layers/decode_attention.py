"""Attention of each row's newest token to its keys and values in the cache, its own included.

Legend: B rows, G key/value groups of Q queries, X = Q + 2, D channels per head, P pages of S positions, N pages and T
positions of a row.
"""

from collections.abc import Callable

import torch

from nemo_aligner.layers.attend import softcapped, softmax_with_sinks
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.dispatch import with_kernel

# From a layer's heads [B, G, X, D], its keys and values [P, G, S, D] and its options to the context [B, G * Q * D].
Planned = Callable[[torch.Tensor, torch.Tensor, torch.Tensor, AttentionOptions], torch.Tensor]


@with_kernel
def plan_attention(
    position_B: torch.Tensor, table_BN: torch.Tensor, keys_PGSD: torch.Tensor, num_queries: int, window: int | None,
    has_sinks: bool = False,
) -> tuple[torch.Tensor, Planned]:  # fmt: skip
    """Once in a step, for all layers with this window: the page of each newest token, int64 [B], and its attention."""
    distance_B11T = (position_B[:, None] - torch.arange(int(position_B.max()) + 1).to(position_B))[:, None, None]
    is_blocked_B11T = distance_B11T < 0 if window is None else (distance_B11T < 0) | (distance_B11T > window)

    def of_rows(cached_PGSD: torch.Tensor) -> torch.Tensor:
        """A view where a page holds a whole row: the `Scheduler` keeps these in the order of the rows."""
        rows_BGTD = cached_PGSD[: len(table_BN)] if table_BN.size(1) == 1 else in_pages(cached_PGSD, table_BN)
        return rows_BGTD[:, :, : distance_B11T.size(3)]

    def attend(
        heads_BGXD: torch.Tensor, keys_PGSD: torch.Tensor, values_PGSD: torch.Tensor, options: AttentionOptions
    ) -> torch.Tensor:
        """Two GEMMs, keys first: for so few queries faster on a CPU than torch's fused attention."""
        scores_BGTQ = of_rows(keys_PGSD) @ (heads_BGXD[:, :, :num_queries] * options.scale_for(keys_PGSD)).mT
        scores_BGQT = softcapped(scores_BGTQ, options.softcap).mT.masked_fill(is_blocked_B11T, -torch.inf)
        sinks_GQ1 = None if options.sinks is None else options.sinks.view(-1, num_queries, 1)
        return (softmax_with_sinks(scores_BGQT, sinks_GQ1) @ of_rows(values_PGSD)).flatten(1)

    return table_BN.gather(1, position_B[:, None] // keys_PGSD.size(2)).squeeze(1).long(), attend


def in_pages(cached_PGSD: torch.Tensor, table_BN: torch.Tensor) -> torch.Tensor:
    """The keys or values of rows with these pages, [B, G, T, D]."""
    return cached_PGSD[table_BN.long()].transpose(1, 2).flatten(2, 3)
