"""Triton kernels for attention: decode attention, and RoPE with KV cache writes for prefill.

Legend: M tokens, B rows, G key/value groups of this rank, Q query heads per group, N = G * Q, P pages of the KV cache,
S positions per page, D channels per head, Z splits of a row's positions.
"""

import torch
import triton
import triton.language as tl

from nemo_aligner.layers.config import ALL_BEFORE, AttentionOptions
from nemo_aligner.layers.kernels.launch import early_launch, fetch_into_cache, let_next_begin, wait_for_previous

# Positions per block, warps, and the programs that keep every SM busy; with fewer, a row's positions are split. The
# best of those tried on an H200, between the other kernels of a layer, for 2 to 512 rows and 1 to 4 heads in a group.
_FEW_ROWS, _MANY_ROWS = (64, 2, 512), (32, 1, 2048)
_STAGES, _MOST_SPLITS = 2, 32
# Rows with more positions are split anyway, so that a step need not wait for the longest of many rows.
_MOST_POSITIONS = 2048
# Positions of a row's keys and values prefetched into the L2 cache before the previous kernel has ended.
_POSITIONS_AHEAD = 16
# Stands for minus infinity where the difference of two must be 0.
_LOWEST = -1e30


def row_attention(
    qkv_BX: torch.Tensor,
    keys_PGSD: torch.Tensor,
    values_PGSD: torch.Tensor,
    table_RN: torch.Tensor,
    positions_B: torch.Tensor,
    angles: tuple[torch.Tensor, torch.Tensor] | None,
    heads_per_group: int,
    options: AttentionOptions = ALL_BEFORE,
) -> torch.Tensor:
    """Attention of one new token of each row to itself and earlier positions; the token is added to the cache.

    Flash decoding (Dao et al., 2023): if rows and groups are too few to fill the device, or rows are long, a row's
    positions are split and the partial results merged. Only positions attended to are read, so the cost follows the
    lengths, which are known on the device alone.

    Args:
        qkv_BX: [B, G * (Q + 2) * D], without RoPE applied.
        table_RN: int32, the pages of each row; S is a multiple of the positions per block.
        positions_B: int64 [B], positions of the new tokens.
        angles: cosine and signed sine [T, rotated channels], or None.

    Returns:
        [B, N * D].
    """
    num_rows, (_, num_groups, page_size, head_dim) = qkv_BX.size(0), keys_PGSD.shape
    capacity = page_size * table_RN.size(1)
    num_programs = num_rows * num_groups
    block_q, block_d = (max(16, triton.next_power_of_2(size)) for size in (heads_per_group, head_dim))
    in_16_bits = keys_PGSD.itemsize == 2
    block_t, num_warps, enough = _FEW_ROWS if in_16_bits and num_programs <= _FEW_ROWS[2] else _MANY_ROWS
    num_warps = min(8, num_warps * triton.cdiv(block_q * block_d, 16 * 128)) if in_16_bits else 4
    splits = min(triton.cdiv(enough, num_programs), triton.cdiv(capacity, 128))
    # the more programs there are, the less a short row gains from being split
    shortest = max(64, triton.next_power_of_2(num_programs) // 2) if splits > 1 else _MOST_POSITIONS
    splits = min(max(splits, capacity // _MOST_POSITIONS), _MOST_SPLITS) if capacity > shortest else 1
    num_heads = num_groups * heads_per_group
    scale = head_dim**-0.5 if options.scale is None else options.scale
    context_BX = qkv_BX.new_empty(num_rows, num_heads * head_dim)
    partial_BNZD, partial_BNZ2 = (
        qkv_BX.new_empty(num_rows, num_heads, splits, size, dtype=torch.float32) for size in (head_dim, 2)
    )
    cos_TD, sin_TD = angles if angles is not None else (qkv_BX, qkv_BX)
    _row_attention_kernel[(num_rows, num_groups, splits)](
        qkv_BX, keys_PGSD, values_PGSD, table_RN, positions_B, cos_TD, sin_TD, context_BX, partial_BNZD, partial_BNZ2,
        table_RN.size(1), shortest, scale * 1.4426950408889634, S=page_size,
        Q=heads_per_group, BLOCK_Q=block_q,
        D=head_dim, BLOCK_D=block_d, TURNED=0 if angles is None else cos_TD.size(1), BLOCK_T=block_t,
        WINDOW=options.window, SOFTCAP=options.softcap, STAGES=_STAGES, LOWEST=_LOWEST,
        POSITIONS_AHEAD=_POSITIONS_AHEAD, num_warps=num_warps, **early_launch(qkv_BX.device),
    )  # fmt: skip
    if splits > 1:
        _join_splits_kernel[(num_rows, num_heads)](
            partial_BNZD, partial_BNZ2, context_BX, positions_B, splits, shortest, D=head_dim, BLOCK_D=block_d,
            BLOCK_T=block_t, BLOCK_Z=triton.next_power_of_2(splits), WINDOW=options.window, num_warps=1,
            **early_launch(qkv_BX.device),
        )  # fmt: skip
    return context_BX


@triton.jit
def _turned(start, d, inside, cos, sin, TURNED: tl.constexpr):
    """RoPE of channels `d` at `start`: each is rotated with its partner, TURNED / 2 channels away."""
    x = tl.load(start + d, mask=inside, other=0.0).to(tl.float32)
    if TURNED > 0:
        half: tl.constexpr = TURNED // 2
        partner = tl.where(d < half, d + half, tl.where(d < TURNED, d - half, d))
        x = x * cos + tl.load(start + partner, mask=inside, other=0.0).to(tl.float32) * sin
    return x


@triton.jit
def _splits(position, most, shortest, BLOCK_T: tl.constexpr, WINDOW: tl.constexpr):
    """A row's first position that is attended to; where its first split begins, their length, and their number."""
    first = 0
    if WINDOW is not None:
        first = tl.maximum(position - WINDOW, 0)
    start = first // BLOCK_T * BLOCK_T  # so that a block lies within a page
    length = tl.maximum(position - start, 1)
    per_split = tl.cdiv(length, tl.minimum(tl.cdiv(length, shortest), most) * BLOCK_T) * BLOCK_T
    return first, start, per_split, tl.cdiv(length, per_split)


@triton.jit(do_not_specialize=["pages_per_row"])
def _row_attention_kernel(
    qkv, keys, values, table, positions, cos_table, sin_table, context, partial, partial_sums, pages_per_row, shortest,
    scale_log2, S: tl.constexpr,
    Q: tl.constexpr, BLOCK_Q: tl.constexpr, D: tl.constexpr, BLOCK_D: tl.constexpr, TURNED: tl.constexpr,
    BLOCK_T: tl.constexpr, WINDOW: tl.constexpr, SOFTCAP: tl.constexpr, STAGES: tl.constexpr,
    LOWEST: tl.constexpr, POSITIONS_AHEAD: tl.constexpr, EARLY: tl.constexpr,
):  # fmt: skip
    let_next_begin(EARLY)
    row, group, split = tl.program_id(0), tl.program_id(1), tl.program_id(2)
    num_groups = tl.num_programs(1)
    element: tl.constexpr = keys.dtype.element_ty
    position = tl.load(positions + row).to(tl.int32)
    first, start, per_split, num_splits = _splits(position, tl.num_programs(2), shortest, BLOCK_T, WINDOW)
    if split >= num_splits:
        return
    start += split * per_split
    end = tl.minimum(start + per_split, position)
    table += row * pages_per_row
    at = tl.minimum(start + tl.arange(0, POSITIONS_AHEAD), position)
    soon = _place(tl.load(table + at // S), at, group, num_groups, S, D)
    fetch_into_cache(keys + soon, D * element.primitive_bitwidth // 8, EARLY)
    fetch_into_cache(values + soon, D * element.primitive_bitwidth // 8, EARLY)
    d = tl.arange(0, BLOCK_D)
    inside = d < D
    cos, sin = d.to(tl.float32), d.to(tl.float32)
    if TURNED > 0:
        cos = tl.load(cos_table + position * TURNED + d, mask=d < TURNED, other=1.0).to(tl.float32)
        sin = tl.load(sin_table + position * TURNED + d, mask=d < TURNED, other=0.0).to(tl.float32)
    wait_for_previous(EARLY)

    group_start = qkv + (row * num_groups + group) * (Q + 2) * D
    q = tl.arange(0, BLOCK_Q)
    is_head = q < Q
    both = is_head[:, None] & inside[None, :]
    query = _turned(group_start + q[:, None] * D, d[None, :], both, cos[None, :], sin[None, :], TURNED).to(element)
    key = _turned(group_start + Q * D, d, inside, cos, sin, TURNED).to(element)
    value = tl.load(group_start + (Q + 1) * D + d, mask=inside, other=0.0)

    # the first split attends to the new token's own key and value, and caches them
    is_first = split == 0
    of_own = _capped(tl.sum(query.to(tl.float32) * key.to(tl.float32)[None, :], axis=1) * scale_log2, SOFTCAP)
    highest = tl.where(is_first, of_own, LOWEST)
    total = tl.where(is_first, 1.0, 0.0) + tl.zeros([BLOCK_Q], tl.float32)
    mixed = tl.where(is_first, value.to(tl.float32), 0.0)[None, :] + tl.zeros([BLOCK_Q, BLOCK_D], tl.float32)
    offset = tl.arange(0, BLOCK_T)[:, None] * D + d[None, :]
    # loads run ahead; they would not if an iteration loaded the page it needs
    page = tl.load(table + tl.minimum(start, end) // S)
    for t in tl.range(start, end, BLOCK_T, num_stages=STAGES):
        place = t + tl.arange(0, BLOCK_T)
        block = _place(page, t, group, num_groups, S, D)
        is_filled = (place >= first) & (place < end)
        mask = _is_read(is_filled, d, D, BLOCK_D)
        k = tl.load(keys + block + offset, mask=mask, other=0.0)
        v = tl.load(values + block + offset, mask=mask, other=0.0)
        score = _capped(tl.dot(query, tl.trans(k), input_precision="ieee") * scale_log2, SOFTCAP)
        score = tl.where(is_filled[None, :], score, -float("inf"))
        new_highest = tl.maximum(highest, tl.max(score, axis=1))
        fade = tl.exp2(highest - new_highest)
        weight = tl.exp2(score - new_highest[:, None])
        total = total * fade + tl.sum(weight, axis=1)
        mixed = mixed * fade[:, None] + tl.dot(weight.to(query.dtype), v, input_precision="ieee")
        highest = new_highest
        page = tl.load(table + tl.minimum(t + BLOCK_T, end) // S)
    # last, as the compiler cannot know that no load reads what is stored here, and would not move loads across
    if is_first:
        own = _place(tl.load(table + position // S), position, group, num_groups, S, D) + d
        tl.store(keys + own, key, mask=inside)
        tl.store(values + own, value, mask=inside)
    head = (row * num_groups + group) * Q + q
    if num_splits == 1:
        tl.store(context + head[:, None] * D + d[None, :], (mixed / total[:, None]).to(element), mask=both)
    else:
        part = head * tl.num_programs(2) + split
        tl.store(partial + part[:, None] * D + d[None, :], mixed, mask=both)
        tl.store(partial_sums + part * 2, highest, mask=is_head)
        tl.store(partial_sums + part * 2 + 1, total, mask=is_head)


@triton.jit
def _place(page, position, group, num_groups, S: tl.constexpr, D: tl.constexpr):
    """Where a row's keys and values at `position` begin in the cache, given the page that has them."""
    return ((page.to(tl.int64) * num_groups + group) * S + position % S) * D


@triton.jit
def _is_read(is_filled, d, D: tl.constexpr, BLOCK_D: tl.constexpr):
    """Mask of positions and channels to load; cheaper per position alone, where D is a whole block."""
    mask = is_filled[:, None]
    if D < BLOCK_D:
        mask = mask & (d < D)[None, :]
    return mask


@triton.jit
def _capped(score_log2, SOFTCAP: tl.constexpr):
    """Scores, in units of log 2, with the soft cap c tanh(x / c); Triton has no tanh for all devices."""
    if SOFTCAP is not None:
        cap: tl.constexpr = SOFTCAP * 1.4426950408889634
        score_log2 = cap * (2 * tl.sigmoid(2 * score_log2 / cap) - 1)
    return score_log2


@triton.jit
def _join_splits_kernel(
    partial, partial_sums, context, positions, most, shortest, D: tl.constexpr, BLOCK_D: tl.constexpr,
    BLOCK_T: tl.constexpr, BLOCK_Z: tl.constexpr, WINDOW: tl.constexpr, EARLY: tl.constexpr,
):  # fmt: skip
    let_next_begin(EARLY)
    head, z, d = tl.program_id(0) * tl.num_programs(1) + tl.program_id(1), tl.arange(0, BLOCK_Z), tl.arange(0, BLOCK_D)
    _, _, _, num_splits = _splits(tl.load(positions + tl.program_id(0)).to(tl.int32), most, shortest, BLOCK_T, WINDOW)
    wait_for_previous(EARLY)
    if num_splits > 1:
        part, is_used = head * most + z, z < num_splits
        highest = tl.load(partial_sums + part * 2, mask=is_used, other=-float("inf"))
        total = tl.load(partial_sums + part * 2 + 1, mask=is_used, other=0.0)
        mixed = tl.load(partial + part[:, None] * D + d[None, :], mask=is_used[:, None] & (d < D)[None, :], other=0.0)
        weight = tl.exp2(highest - tl.max(highest, axis=0))
        joined = tl.sum(mixed * weight[:, None], axis=0) / tl.sum(total * weight, axis=0)
        tl.store(context + head * D + d, joined.to(context.dtype.element_ty), mask=d < D)


def rope_and_cache_(
    qkv_MX: torch.Tensor,
    position_M: torch.Tensor,
    page_U: torch.Tensor,
    offset_U: torch.Tensor,
    angles: tuple[torch.Tensor, torch.Tensor] | None,
    query_MND: torch.Tensor,
    key_MGD: torch.Tensor,
    keys_PGSD: torch.Tensor,
    values_PGSD: torch.Tensor,
) -> None:
    """Apply RoPE to queries and keys of packed prompts, for attention, and write keys and values to the cache.

    Args:
        position_M: int64, for RoPE.
        page_U, offset_U: int64, places in the cache of the first U <= M tokens; the others are skipped.
        query_MND, key_MGD: outputs for attention, which reads the values from `qkv_MX`.
    """
    num_groups, head_dim = key_MGD.size(1), key_MGD.size(2)
    cos_TD, sin_TD = angles if angles is not None else (qkv_MX, qkv_MX)
    _rope_and_cache_kernel[(page_U.numel(), num_groups)](
        qkv_MX, position_M, page_U, offset_U, cos_TD, sin_TD, query_MND, key_MGD, keys_PGSD, values_PGSD,
        keys_PGSD.size(2),
        Q=query_MND.size(1) // num_groups, D=head_dim, BLOCK_D=triton.next_power_of_2(head_dim),
        TURNED=0 if angles is None else cos_TD.size(1), num_warps=1,
    )  # fmt: skip


@triton.jit
def _rope_and_cache_kernel(
    qkv, positions, pages, offsets, cos_table, sin_table, query, key, keys, values, page_size,
    Q: tl.constexpr, D: tl.constexpr, BLOCK_D: tl.constexpr, TURNED: tl.constexpr,
):  # fmt: skip
    token, group, num_groups = tl.program_id(0).to(tl.int64), tl.program_id(1), tl.num_programs(1)
    position, page, offset = tl.load(positions + token), tl.load(pages + token), tl.load(offsets + token)
    d = tl.arange(0, BLOCK_D)
    inside = d < D
    cos, sin = d.to(tl.float32), d.to(tl.float32)
    if TURNED > 0:
        cos = tl.load(cos_table + position * TURNED + d, mask=d < TURNED, other=1.0).to(tl.float32)
        sin = tl.load(sin_table + position * TURNED + d, mask=d < TURNED, other=0.0).to(tl.float32)
    place = token * num_groups + group
    start = qkv + place * (Q + 2) * D
    for head in tl.static_range(Q):
        turned = _turned(start + head * D, d, inside, cos, sin, TURNED).to(query.dtype.element_ty)
        tl.store(query + (place * Q + head) * D + d, turned, mask=inside)
    turned = _turned(start + Q * D, d, inside, cos, sin, TURNED).to(key.dtype.element_ty)
    unturned = tl.load(start + (Q + 1) * D + d, mask=inside, other=0.0)
    cached = ((page * num_groups + group) * page_size + offset) * D + d
    tl.store(key + place * D + d, turned, mask=inside)
    tl.store(keys + cached, turned, mask=inside)
    tl.store(values + cached, unturned, mask=inside)
