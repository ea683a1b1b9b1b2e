"""Prefill attention of packed prompts, and decode attention of each row's newest token to its KV cache.

Both are a `Context` of the forward pass, and write the new keys and values, and recurrent states, to the cache.

Legend: M tokens, B rows, G key/value groups of this rank, X heads of a group (its queries, its key, its value), N heads
of queries, T positions per row, D channels per head, A rotary angles of all kinds of layers.
"""

import functools

import numpy as np
import torch

from nemo_aligner.generation.kv_cache import KVCache
from nemo_aligner.generation.scheduler import Prefill
from nemo_aligner.layers.attend import attend_causally, query_scale
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.decode_attention import in_pages, plan_attention
from nemo_aligner.layers.heads import CachePlaces, Heads, angles_of_layer, prepare_heads
from nemo_aligner.layers.packed_attention import PackedSequences, attention_of_heads
from nemo_aligner.layers.recurrence import Recurrence
from nemo_aligner.layers.segments import Segments
from nemo_aligner.layers.sublayer import KVSpec
from nemo_aligner.layers.weights import Weights
from nemo_aligner.tensors import to_device_async


class _Attention:
    """`places`: each token's page in the cache, and its position in its row; int64 [M]."""

    trains = False

    def __init__(self, weights: Weights, rope_T2A: torch.Tensor | None, cache: KVCache, *places: torch.Tensor):
        self.weights, self.cache, (self.page_M, self.position_M) = weights, cache, places
        self.rope_M2A = None if rope_T2A is None else rope_T2A[self.position_M]
        self._query_scale = functools.cache(functools.partial(query_scale, self.position_M))

    def attend(self, qkv_MGXD: torch.Tensor, layer: Heads, cache_index: int) -> tuple[torch.Tensor, None]:
        cached = self.cache.keys_LPGSD[cache_index], self.cache.values_LPGSD[cache_index]
        rope_M2A = angles_of_layer(self.rope_M2A, layer.attention, self.weights.num_rotated)
        heads_MGXD = prepare_heads(qkv_MGXD, layer, rope_M2A, CachePlaces(*cached, self.page_M, self.position_M))
        if layer.attention.query_scaling is not None:
            heads_MGXD[:, :, :-2].mul_(self._query_scale(layer.attention.query_scaling))
        return self._attend(heads_MGXD, cached, layer.attention).flatten(1), None


class PrefillAttention(_Attention):
    """Of packed prompts, each to itself; a piece that continues a prompt also to what the cache has of it."""

    def __init__(self, weights: Weights, rope_T2A: torch.Tensor | None, cache: KVCache, prefill: Prefill):
        self.prefill, lengths, places = prefill, list(map(len, prefill.tokens)), []
        for pages, start, length in zip(prefill.pages, prefill.starts, lengths, strict=True):
            positions = start + np.arange(length)
            places.append([np.array(pages, np.int64)[positions // cache.page_size], positions])
        places.append(np.repeat([[cache.num_pages], [0]], prefill.num_padding, axis=1))  # like idle rows
        places_2M = to_device_async(torch.from_numpy(np.hstack(places)), weights.device)
        super().__init__(weights, rope_T2A, cache, *places_2M)
        # once for all layers, as copies to a GPU take longer than such small operations
        self.tables = [
            to_device_async(torch.tensor([pages]), weights.device) for pages in prefill.pages if any(prefill.starts)
        ]
        self.sequences = PackedSequences.of(list(filter(None, (*lengths, prefill.num_padding)))).to(weights.device)
        if cache.states is not None:
            self.segments = Segments(lengths, weights.device)
            self.state_slots = to_device_async(torch.tensor(prefill.state_slots), weights.device)

    def recur(self, projected: torch.Tensor, recurrence: Recurrence, cache_index: int) -> torch.Tensor:
        return self.cache.states.prefill_(projected, recurrence, cache_index, self.segments, self.state_slots)

    def _attend(self, heads_MGXD: torch.Tensor, cached: tuple, options: AttentionOptions) -> torch.Tensor:
        if not self.tables:
            return attention_of_heads(heads_MGXD, self.sequences, options)[0]
        # each prompt's queries are replaced by its context
        pieces = list(heads_MGXD[:, :, :-2].flatten(1, 2).split(self.sequences.lengths))
        for number, (start, table_1N) in enumerate(zip(self.prefill.starts, self.tables, strict=True)):
            known = (in_pages(each, table_1N)[:, :, : start + len(pieces[number])] for each in cached)
            pieces[number] = attend_causally(pieces[number].transpose(0, 1)[None], *known, options)[0].transpose(0, 1)
        return torch.cat(pieces)


class DecodeAttention(_Attention):
    """Of one new token of each of the first B rows of `cache`, all of whose earlier positions are filled.

    Rows that are done write the same keys and values again, but must not advance their recurrent state.
    """

    def __init__(
        self, weights: Weights, rope_T2A: torch.Tensor | None, cache: KVCache, position_B: torch.Tensor,
        is_done_B: torch.Tensor,
    ):  # fmt: skip
        table_BN, page_B, self.planned = cache.table_RN[: len(position_B)], None, {}
        layers = weights.with_cache(KVSpec)
        for kind in {(each.heads[1] - 2, each.attention.window, each.attention.sinks is not None) for each in layers}:
            page_B, self.planned[kind[1]] = plan_attention(position_B, table_BN, cache.keys_LPGSD[0], *kind)
        super().__init__(weights, rope_T2A, cache, page_B, position_B)
        self.is_active_B = None if cache.states is None else ~is_done_B

    def recur(self, projected: torch.Tensor, recurrence: Recurrence, cache_index: int) -> torch.Tensor:
        return self.cache.states.step_(projected, recurrence, cache_index, self.is_active_B)

    def _attend(self, heads_BGXD: torch.Tensor, cached: tuple, options: AttentionOptions) -> torch.Tensor:
        return self.planned[options.window](heads_BGXD, *cached, options)
