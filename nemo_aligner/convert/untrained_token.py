"""Lets a base model learn to write the token that ends a turn, if it has never been trained on that token."""

import torch

# Pretraining moves the rows of all tokens that never occur in the same way. Those of SmolLM2 reach 0.9999.
_LEAST_SIMILARITY = 0.995
_ROWS_AT_ONCE = 4096


@torch.no_grad()
def replace_if_untrained_(table_VH: torch.Tensor, token: int, like: int) -> bool:
    """Give `token` the row of `like` in an embedding table or an output layer, if its own is that of an unused token.

    Such a row is zero, or nearly equal to other rows. The model could then not prefer the token to those others, unless
    it trained the table itself for long.

    Returns:
        Whether the row was replaced.
    """
    row_H = table_VH[token].float()
    similarities = (torch.cosine_similarity(rows.float(), row_H[None]) for rows in table_VH.split(_ROWS_AT_ONCE))
    num_alike = sum(int((each > _LEAST_SIMILARITY).sum()) for each in similarities)  # including the row itself
    is_untrained = num_alike > 1 or bool(row_H.norm() < 1e-3 * table_VH[like].float().norm())
    if is_untrained:
        table_VH[token] = table_VH[like]
    return is_untrained
