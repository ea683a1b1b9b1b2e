"""Lets a base model learn to write the token that ends a turn, if it has never been trained on that token."""

from collections.abc import Sequence

import torch

# Pretraining moves the rows of all tokens that never occur in the same way. Those of SmolLM2 reach 0.9999.
_LEAST_SIMILARITY = 0.995
_ROWS_AT_ONCE = 4096


@torch.no_grad()
def replace_if_untrained_(tables_VH: Sequence[torch.Tensor], token: int, like: int) -> bool:
    """Copy the embedding rows of the token `like` to `token` in place, if `token` was never trained.

    A token counts as untrained if its row in the output layer is nearly zero or nearly parallel to another token's. The
    model could then not prefer it to the other untrained tokens, unless it trained that layer for long.

    Args:
        tables_VH: the embedding table, and then the output layer unless it is tied.

    Returns:
        Whether any row was replaced.
    """
    if not _is_unused(tables_VH[-1], token, like):
        return False
    for table_VH in tables_VH:
        if _is_unused(table_VH, token, like):
            table_VH[token] = table_VH[like]
    return True


def _is_unused(table_VH: torch.Tensor, token: int, like: int) -> bool:
    """Return whether the token's row is nearly zero, or nearly parallel to the row of a token other than `like`.

    `like` is excluded because an earlier call may have copied its row to `token`.
    """
    row_H = table_VH[token].float()
    parts = [torch.cosine_similarity(rows.float(), row_H[None]) for rows in table_VH.split(_ROWS_AT_ONCE)]
    similarities_V = torch.cat(parts).index_fill(0, torch.tensor([token, like]), 0)
    return bool(similarities_V.max() > _LEAST_SIMILARITY or row_H.norm() < 1e-3 * table_VH[like].float().norm())
