"""Attention of any queries to any keys, with the options of a layer.

Legend: B rows, N heads, G key/value groups of Q heads, S queries, T keys, D channels per head.
"""

import functools

import torch
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from nemo_aligner.compat.torch.sdpa import scaled_dot_product_attention
from nemo_aligner.layers.config import AttentionOptions

# Scores of a block of queries: 256 MiB in float32.
MOST_SCORES = 2**26


def attend(
    query_BNSD: torch.Tensor,
    key_BGTD: torch.Tensor,
    value_BGTD: torch.Tensor,
    options: AttentionOptions,
    is_seen: torch.Tensor | None = None,
    is_causal: bool = False,
    dropout: float = 0.0,
) -> torch.Tensor:
    """The context [B, N, S, D]. `is_seen`, bool, broadcasts to [B, N, S, T]; windows must be part of it.

    torch's fused attention has no soft cap. With one, scores are calculated here, for a block of queries at a time, and
    again for the gradient.
    """
    queries_per_key = query_BNSD.size(1) // key_BGTD.size(1)
    if options.softcap is None:
        return scaled_dot_product_attention(
            query_BNSD, key_BGTD, value_BGTD, attn_mask=is_seen, is_causal=is_causal, dropout_p=dropout,
            scale=options.scale, enable_gqa=queries_per_key > 1,
        )  # fmt: skip
    key_BNTD, value_BNTD = (x.repeat_interleave(queries_per_key, dim=1) for x in (key_BGTD, value_BGTD))
    num_queries, num_keys = query_BNSD.size(2), key_BNTD.size(2)
    if is_causal:
        is_seen = torch.ones(num_queries, num_keys, dtype=torch.bool, device=query_BNSD.device).tril()
    size = max(1, MOST_SCORES // (query_BNSD.size(0) * query_BNSD.size(1) * num_keys))
    again = functools.partial(checkpoint, _capped_attention, use_reentrant=False)
    attention = again if torch.is_grad_enabled() else _capped_attention
    contexts = []
    for start in range(0, num_queries, size):
        queries = slice(start, start + size)
        seen = None if is_seen is None else is_seen[..., queries, :]
        contexts.append(attention(query_BNSD[:, :, queries], key_BNTD, value_BNTD, seen, options, dropout))
    return torch.cat(contexts, dim=2)


def _capped_attention(query_BNSD, key_BNTD, value_BNTD, is_seen, options: AttentionOptions, dropout: float):
    scale = query_BNSD.size(-1) ** -0.5 if options.scale is None else options.scale
    scores_BNST = softcapped(query_BNSD @ key_BNTD.transpose(2, 3) * scale, options.softcap)
    if is_seen is not None:
        scores_BNST = scores_BNST.masked_fill(~is_seen, -torch.inf)
    weights_BNST = scores_BNST.softmax(dim=-1, dtype=torch.promote_types(scores_BNST.dtype, torch.float32))
    return F.dropout(weights_BNST.to(value_BNTD.dtype), dropout) @ value_BNTD


def decode_attention(
    query_BGQD: torch.Tensor,
    keys_BGTD: torch.Tensor,
    values_BGTD: torch.Tensor,
    is_seen_BT: torch.Tensor,
    options: AttentionOptions,
) -> torch.Tensor:
    """Attention of one new token of each row to some positions of its own cache, [B, G * Q * D].

    Two GEMMs, keys first: for so few queries faster on a CPU than torch's fused attention.
    """
    scale = query_BGQD.size(-1) ** -0.5 if options.scale is None else options.scale
    scores_BGTQ = keys_BGTD @ (query_BGQD * scale).transpose(2, 3)
    if options.softcap is not None:
        scores_BGTQ = softcapped(scores_BGTQ, options.softcap)
    scores_BGQT = scores_BGTQ.transpose(2, 3).masked_fill(~is_seen_BT[:, None, None, :], -torch.inf)
    return (scores_BGQT.softmax(dim=-1) @ values_BGTD).flatten(1)


def softcapped(x: torch.Tensor, cap: float) -> torch.Tensor:
    """Gemma 2 (arXiv:2408.00118, section 2): values smoothly limited to +-`cap`."""
    return torch.tanh(x / cap) * cap


def level(query: torch.Tensor, options: AttentionOptions) -> torch.Tensor:
    """Queries [..., D] with their unrotated channels shortened, where RoPE lengthens the others."""
    if options.level is None:
        return query
    first, factor = options.level
    return torch.cat([query[..., :first], query[..., first:] * factor], dim=-1)
