"""Attention of rows of equal length in plain torch, with the options of a layer.

Legend: B rows, N heads, G key/value groups, S queries, T keys, D channels per head.
"""

import functools

import torch
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from nemo_aligner.compat.torch.sdpa import scaled_dot_product_attention
from nemo_aligner.layers.config import AttentionOptions

# Scores of a block of queries: 256 MiB in float32.
MOST_SCORES = 2**26


def attend_causally(
    query_BNSD: torch.Tensor,
    key_BGTD: torch.Tensor,
    value_BGTD: torch.Tensor,
    options: AttentionOptions,
    dropout: float = 0.0,
    blocked: torch.Tensor | None = None,
) -> torch.Tensor:
    """The context [B, N, S, D] of the last S of T positions. `blocked`, bool [B or 1, 1, S, T], replaces causality.

    torch's fused attention has no soft cap and no sinks. With these, scores are calculated here, for a block of queries
    at a time, and again for the gradient.
    """
    queries_per_key = query_BNSD.size(1) // key_BGTD.size(1)
    num_queries, num_keys = query_BNSD.size(2), key_BGTD.size(2)
    has_window = options.window is not None and num_keys > options.window + 1
    is_seen = None if blocked is None else ~blocked
    is_plain = options.softcap is None and options.sinks is None
    # for torch, causal queries are those of the first keys
    if is_seen is None and (has_window or 1 < num_queries < num_keys or not is_plain):
        is_seen = query_BNSD.new_ones(num_queries, num_keys, dtype=torch.bool).tril(num_keys - num_queries)
    if has_window:
        is_seen = is_seen.triu(num_keys - num_queries - options.window)
    if is_plain:
        return scaled_dot_product_attention(
            query_BNSD, key_BGTD, value_BGTD, attn_mask=is_seen, is_causal=is_seen is None and num_queries > 1,
            dropout_p=dropout, scale=options.scale, enable_gqa=queries_per_key > 1,
        )  # fmt: skip
    key_BNTD, value_BNTD = (x.repeat_interleave(queries_per_key, dim=1) for x in (key_BGTD, value_BGTD))
    size = max(1, MOST_SCORES // (query_BNSD.size(0) * query_BNSD.size(1) * num_keys))
    again = functools.partial(checkpoint, _capped_attention, use_reentrant=False)
    attention = again if torch.is_grad_enabled() else _capped_attention
    blocks = zip(query_BNSD.split(size, dim=2), is_seen.split(size, dim=-2), strict=True)
    return torch.cat([attention(query, key_BNTD, value_BNTD, seen, options, dropout) for query, seen in blocks], dim=2)


def _capped_attention(query_BNSD, key_BNTD, value_BNTD, is_seen, options: AttentionOptions, dropout: float):
    scores_BNST = softcapped(query_BNSD @ key_BNTD.transpose(2, 3) * options.scale_for(query_BNSD), options.softcap)
    scores_BNST = scores_BNST.masked_fill(~is_seen, -torch.inf)
    scores_BNST = scores_BNST.to(torch.promote_types(scores_BNST.dtype, torch.float32))
    weights_BNST = softmax_with_sinks(scores_BNST, None if options.sinks is None else options.sinks[:, None, None])
    return F.dropout(weights_BNST.to(value_BNTD.dtype), dropout) @ value_BNTD


def softmax_with_sinks(scores: torch.Tensor, sinks: torch.Tensor | None) -> torch.Tensor:
    """Softmax over the last dimension, in which `sinks` [..., 1], if given, take a share of the probability."""
    if sinks is None:
        return scores.softmax(dim=-1)
    return torch.cat([scores, sinks.to(scores.dtype).expand(*scores.shape[:-1], 1)], dim=-1).softmax(dim=-1)[..., :-1]


def query_scale(position_S: torch.Tensor, query_scaling: tuple[float, float]) -> torch.Tensor:
    """The factor of the queries at these positions, float32 [S, 1, 1, 1]."""
    slope, period = query_scaling
    return (1 + slope * torch.log1p((position_S // period).float()))[:, None, None, None]


def softcapped(x: torch.Tensor, cap: float | None) -> torch.Tensor:
    """Gemma 2 (arXiv:2408.00118, section 2): values smoothly limited to +-`cap`, if there is one."""
    return x if cap is None else torch.tanh(x / cap) * cap


def level(query: torch.Tensor, options: AttentionOptions) -> torch.Tensor:
    """Queries [..., D] with their unrotated channels shortened, where RoPE lengthens the others."""
    if options.level is None:
        return query
    first, factor = options.level
    return torch.cat([query[..., :first], query[..., first:] * factor], dim=-1)
