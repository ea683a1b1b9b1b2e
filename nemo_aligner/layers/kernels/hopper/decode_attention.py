"""Computes the partial results of `kernels.decode_attention` on Hopper, for heads of 64 or 128 channels.

Once in a step, each program gets the list of the pages that it reads. So it can fetch them ahead across the ends of
spans, and before the queries exist. The legend of `kernels.decode_attention` holds here.
"""

from collections.abc import Callable

import torch
import triton
import triton.language as tl
from triton.experimental import gluon
from triton.experimental.gluon import language as gl
from triton.experimental.gluon.language.nvidia.hopper import mbarrier, warpgroup_mma

from nemo_aligner.compat.torch.gluon import async_load, barrier
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.kernels.hopper.rings import accumulator, filled_stage, in_blocks, publish, stage_barriers
from nemo_aligner.layers.kernels.launch import let_next_begin, wait_for_previous
from nemo_aligner.layers.kernels.softmax import LOG2_E, LOWEST, capped

# An entry of a list: a page, its span, and the span's bounds, counted from the page's first position.
_PAGE, _SPAN, _FIRST, _END, _ENTRY = map(tl.constexpr, range(5))


def plan_parts(
    table_BN: torch.Tensor, plan: tuple[torch.Tensor, ...], num_programs: int, page_size: int, num_stages: int
) -> Callable[..., None]:
    """List the KV pages that each kernel program reads in a decode step, once for all layers.

    Return a function that fills a layer's buffers with partial attention results, which are merged afterwards. `plan`,
    the division of the work among the programs, must count in blocks of whole pages.
    """
    (num_rows, num_pages), (bounds_B4, costs_B2, ends, bundle_BK) = table_BN.shape, plan
    longest = triton.cdiv(num_rows * (num_pages + 1), num_programs) + num_stages
    lists = table_BN.new_empty(num_programs, longest, _ENTRY.value)
    _list_kernel[(2 * num_rows,)](
        table_BN, num_pages, bounds_B4, costs_B2, ends, lists, longest, num_programs, S=page_size,
        BLOCK_N=max(256, triton.next_power_of_2(num_pages)),
    )  # fmt: skip

    def fill(heads_BGXD: torch.Tensor, cached: tuple, parts: list, options: AttentionOptions) -> None:
        _, num_groups, num_heads, head_dim = heads_BGXD.shape
        keys, values = (in_blocks(each.flatten(0, 1), 1, page_size, head_dim) for each in cached)
        num_queries, in_bundle = num_heads - 2, bundle_BK.size(1)
        own, shared = (max(8, triton.next_power_of_2(rows * num_queries)) for rows in (1, in_bundle))
        _parts_kernel[(num_groups, num_programs)](
            heads_BGXD, keys, values, lists, longest, num_rows, ends, bundle_BK, *parts, Q=num_queries, K=in_bundle,
            OWN_Q=own, SHARED_Q=shared, SCALE=options.scale_for(heads_BGXD), SOFTCAP=options.softcap, STAGES=num_stages,
            launch_pdl=True,
        )  # fmt: skip

    return fill


@triton.jit(do_not_specialize=["num_pages", "longest"])
def _list_kernel(
    table, num_pages, bounds, costs, ends, lists, longest, num_programs, S: tl.constexpr, BLOCK_N: tl.constexpr
):
    span, n = tl.program_id(0), tl.arange(0, BLOCK_N)
    row, is_own, cost = span // 2, span % 2, tl.load(costs + span)
    first, end = tl.load(bounds + row * 4 + is_own), tl.load(bounds + row * 4 + is_own + 1)
    share = tl.cdiv(tl.load(ends + tl.num_programs(0) - 1), num_programs)
    place, start = tl.load(ends + span) - cost + n, (first // S + n) * S
    entry = lists + (place // share * longest + place % share) * _ENTRY
    tl.store(entry + _PAGE, tl.load(table + row * num_pages + start // S, start < end, 0), n < cost)
    tl.store(entry + _SPAN, span, n < cost)
    tl.store(entry + _FIRST, first - start, n < cost)
    tl.store(entry + _END, end - start, n < cost)


@gluon.jit(do_not_specialize=["longest", "num_rows"])
def _parts_kernel(
    heads, keys, values, lists, longest, num_rows, ends, bundles, parts, log_totals, Q: gl.constexpr, K: gl.constexpr,
    OWN_Q: gl.constexpr, SHARED_Q: gl.constexpr, SCALE: gl.constexpr, SOFTCAP: gl.constexpr, STAGES: gl.constexpr,
):  # fmt: skip
    let_next_begin(True)
    S: gl.constexpr = keys.block_shape[1]
    program, cost, ahead = gl.program_id(1), gl.load(ends + 2 * num_rows - 1), ()
    entries = lists + program * longest * _ENTRY
    for step in gl.static_range(STAGES):
        ahead += (_page_and_end(entries, step),)  # type: ignore[assignment]
    key_ring = gl.allocate_shared_memory(keys.dtype, [STAGES, 1, S, keys.block_shape[2]], keys.layout)
    value_ring = gl.allocate_shared_memory(keys.dtype, key_ring.shape, keys.layout)
    cache, share = (keys, values, key_ring, value_ring, stage_barriers(STAGES)), gl.cdiv(cost, gl.num_programs(1))
    num_steps = gl.minimum(share, cost - program * share)
    for step in gl.static_range(STAGES):
        _fetch(cache, step, ahead[step], (step < num_steps) & (ahead[step][1] > S))
    wait_for_previous(True)  # which writes to the last page of each row
    for step in gl.static_range(STAGES):
        _fetch(cache, step, ahead[step], (step < num_steps) & (ahead[step][1] <= S))
    done = 0
    while done < num_steps:
        span = gl.load(entries + done * _ENTRY + _SPAN)
        steps = done, gl.minimum(gl.load(ends + span) - program * share, num_steps), num_steps
        if span % 2 == 1:
            _part(heads, cache, entries, steps, span // 2, None, parts, log_totals, Q, K, OWN_Q, SCALE, SOFTCAP)
        else:
            _part(heads, cache, entries, steps, span // 2, bundles, parts, log_totals, Q, K, SHARED_Q, SCALE, SOFTCAP)
        done = steps[1]


@gluon.jit
def _page_and_end(entries, step):
    return gl.load(entries + step * _ENTRY + _PAGE), gl.load(entries + step * _ENTRY + _END)


@gluon.jit
def _fetch(cache, stage, page_and_end, is_wanted):
    """Start loading a KV page's keys and values into a stage of the shared-memory ring buffers, if `is_wanted`.

    The block of a page that is not full begins before the page, so that no position after the span is read.
    """
    keys, values, key_ring, value_ring, ready = cache
    page, end = page_and_end
    at = page * gl.num_programs(0) + gl.program_id(0), gl.minimum(end - keys.block_shape[1], 0), 0
    mbarrier.expect(ready.index(stage), 2 * keys.block_type.nbytes, is_wanted)
    async_load(keys, at, ready.index(stage), key_ring.index(stage), is_wanted)
    async_load(values, at, ready.index(stage), value_ring.index(stage), is_wanted)


@gluon.jit
def _part(
    heads, cache, entries, steps, row, bundles, parts, log_totals, Q: gl.constexpr, K: gl.constexpr,
    BLOCK_Q: gl.constexpr, SCALE: gl.constexpr, SOFTCAP: gl.constexpr,
):  # fmt: skip
    """Compute and store the partial attention result over this program's KV pages of one range of positions.

    The range is the prefix that sequence `row` shares with its shared-prefix group or, if `bundles` is None, the
    positions that the sequence does not share.
    """
    keys, _, key_ring, value_ring, ready = cache
    first_step, end_step, num_steps = steps
    S: gl.constexpr = keys.block_shape[1]
    D: gl.constexpr = keys.block_shape[2]
    STAGES: gl.constexpr = ready.shape[0]
    total, mixed = accumulator(S, BLOCK_Q), accumulator(D, BLOCK_Q)
    ROWS: gl.constexpr = gl.SliceLayout(1, total.type.layout)
    COLUMNS: gl.constexpr = gl.SliceLayout(0, total.type.layout)
    q, highest = gl.arange(0, BLOCK_Q, COLUMNS), gl.full([BLOCK_Q], LOWEST, gl.float32, COLUMNS)
    is_query = _rows_of_queries(row, bundles, q, Q, K) >= 0
    queries = _queries(heads, row, bundles, Q, K, BLOCK_Q, D)
    weights = gl.allocate_shared_memory(keys.dtype, [BLOCK_Q, S], queries.layout).permute((1, 0))
    publish()
    for step in range(first_step, end_step):
        entry, later = entries + step * _ENTRY, _page_and_end(entries, step + STAGES)
        num_unseen = gl.maximum(gl.load(entry + _FIRST), 0) + gl.maximum(S - gl.load(entry + _END), 0)
        stage = filled_stage(ready, step)
        key, value = key_ring.index(stage).reshape([S, D]), value_ring.index(stage).reshape([S, D])
        score = warpgroup_mma(key, queries.permute((1, 0)), accumulator(S, BLOCK_Q), use_acc=False)
        is_seen = gl.arange(0, S, ROWS)[:, None] >= num_unseen
        score = gl.where(is_seen, capped(score, SCALE, SOFTCAP, LOG2_E)[0], -float("inf"))
        new_highest = gl.maximum(highest, gl.max(score, axis=0))
        fade, weight = gl.exp2(highest - new_highest)[None, :], gl.exp2(score - new_highest[None, :])
        highest, total = new_highest, total * fade + weight
        weights.store(weight.to(keys.dtype))
        publish()
        mixed = warpgroup_mma(value.permute((1, 0)), weights, mixed * fade)
        barrier()
        _fetch(cache, stage, later, step + STAGES < num_steps)
    total = gl.sum(total, axis=0) + (highest == LOWEST)
    part = (gl.program_id(1) + row) * (K + 1) + (K if bundles is None else q // Q)
    part = (part * gl.num_programs(0) + gl.program_id(0)) * Q + q % Q
    at = parts + part[None, :] * D + gl.arange(0, D, ROWS)[:, None]
    gl.store(at, mixed * (1 / total)[None, :], is_query[None, :])
    gl.store(log_totals + part, highest + gl.log2(total), is_query)


@gluon.jit
def _queries(heads, row, bundles, Q: gl.constexpr, K: gl.constexpr, BLOCK_Q: gl.constexpr, D: gl.constexpr):
    """Load the queries of a row, or of its shared-prefix group, into shared memory, and return that buffer."""
    LAYOUT: gl.constexpr = gl.BlockedLayout([1, 8], [2, 16], [4, 1], [1, 0])
    q, d = gl.arange(0, BLOCK_Q, gl.SliceLayout(1, LAYOUT))[:, None], gl.arange(0, D, gl.SliceLayout(0, LAYOUT))
    member = _rows_of_queries(row, bundles, q, Q, K)
    head = (member * gl.num_programs(0) + gl.program_id(0)) * (Q + 2) + q % Q
    query = gl.load(heads + head * D + d[None, :], member >= 0, 0.0)
    return gl.allocate_shared_memory(query.dtype, query.shape, gl.NVMMASharedLayout(128, 16, 2), query)


@gluon.jit
def _rows_of_queries(row, bundles, q, Q: gl.constexpr, K: gl.constexpr):
    return gl.where(q < Q, row, -1) if bundles is None else gl.load(bundles + row * K + q // Q, q < K * Q, -1)
