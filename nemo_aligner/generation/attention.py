"""Prefill attention of packed prompts, and decode attention of each row's newest token to its KV cache.

Both take the output of a layer's fused QKV projection, whose columns are, group by group, the query heads, the key head
and the value head; both apply RoPE to queries and keys and write keys and values to a cache.

Legend: M tokens, B rows, G key/value groups of this rank, Q query heads per group, N heads, T positions per row, t of
them attended to, D channels per head; P pages, S positions per page; of M prompt tokens, U are not padding.
"""

from collections.abc import Sequence

import numpy as np
import torch

from nemo_aligner.generation.kv_cache import KVCache
from nemo_aligner.generation.schedule import Prefill
from nemo_aligner.layers.attend import attend, decode_attention
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.packed_attention import PackedSequences, packed_attention
from nemo_aligner.layers.rotary import angles_of_layer, turn_
from nemo_aligner.layers.weights import Weights
from nemo_aligner.tensors import to_device_async

CosAndSin = tuple[torch.Tensor, torch.Tensor]


class RotaryTable:
    """Cosine and signed sine of each position's angles, [T, rotated channels], in the model's dtype.

    There is one such pair for each kind of angles that layers have (`AttentionOptions.angles`). The first half of a
    head's rotated channels is paired with the second; the sine of the first half is negated.
    """

    def __init__(self, chunks: Sequence[Weights], capacity: int):
        """`chunks`: all of this stage."""
        self.capacity, self._tables = capacity, {None: None}
        weights, kinds = chunks[0], {layer.attention for chunk in chunks for layer in chunk.layers}
        angles_TA = None if weights.rotary is None else weights.rotary(capacity)[:, 0, 0].to(weights.device)
        for options in kinds:
            angles_TD = None if angles_TA is None else angles_of_layer(angles_TA, options, weights.num_rotated)
            if angles_TD is None:
                self._tables[options.angles] = None
                continue
            sign_D = torch.ones_like(angles_TD[0])
            sign_D[: sign_D.numel() // 2] = -1
            sin_TD = (angles_TD.sin() * sign_D).to(weights.dtype)
            self._tables[options.angles] = angles_TD.cos().to(weights.dtype), sin_TD

    def of(self, options: AttentionOptions) -> CosAndSin | None:
        """The tables for a layer; None without RoPE."""
        return self._tables[options.angles]

    def at(self, positions_M: torch.Tensor) -> dict[int | None, CosAndSin | None]:
        """The rows of the tables, for each kind of angles."""
        return {
            kind: None if tables is None else tuple(table[positions_M] for table in tables)
            for kind, tables in self._tables.items()
        }


class PrefillAttention:
    """Causal attention of packed prompts, each to itself; keys and values are written to `cache`.

    Args:
        prefill: what is computed; a piece that continues a prompt also attends to what the cache has of it.

    Attributes:
        position_M: int64, each token's position in its prompt; 0 for padding.
    """

    def __init__(self, weights: Weights, rotary: RotaryTable, cache: KVCache, prefill: Prefill):
        self.weights, self.cache, self.prefill = weights, cache, prefill
        device, size, lengths = weights.device, cache.page_size, list(map(len, prefill.tokens))
        starts = prefill.starts
        position_U = np.concatenate([start + np.arange(length) for start, length in zip(starts, lengths, strict=True)])
        page_U = np.concatenate(
            [
                np.repeat(np.array(pages, np.int64), size)[start:][:length]
                for pages, start, length in zip(prefill.pages, starts, lengths, strict=True)
            ]
        )
        # once for all layers, as copies to a GPU take longer than such small operations
        self.pages = [torch.tensor(pages, device=device) for pages in prefill.pages] if any(starts) else []
        placed = to_device_async(torch.from_numpy(np.stack([page_U, position_U % size])), device)
        self.page_U, self.offset_U = placed
        position_M = np.concatenate([position_U, np.zeros(prefill.num_padding, np.int64)])
        self.position_M = to_device_async(torch.from_numpy(position_M), device)
        self.rotary, self.angles = rotary, rotary.at(self.position_M)
        sequences = PackedSequences.of([length for length in (*lengths, prefill.num_padding) if length > 0])
        self.sequences = sequences.to(device)

    def __call__(self, number: int, qkv_MX: torch.Tensor) -> torch.Tensor:
        keys_PGSD, values_PGSD = self.cache.keys_LPGSD[number], self.cache.values_LPGSD[number]
        options = self.weights.options(number)
        query_MND, key_MGD, value_MGD = self._rope_and_cache(qkv_MX, keys_PGSD, values_PGSD, options)
        if any(self.prefill.starts):
            return self._continued(query_MND, keys_PGSD, values_PGSD, options).flatten(1)
        return packed_attention(query_MND, key_MGD, value_MGD, self.sequences, options=options).flatten(1)

    def _rope_and_cache(
        self, qkv_MX: torch.Tensor, keys_PGSD: torch.Tensor, values_PGSD: torch.Tensor, options: AttentionOptions
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Queries [M, N, D], keys and values [M, G, D]; keys and values are also written to the cache."""
        query_MND, key_MGD, value_MGD = _split(qkv_MX, self.weights, self.angles[options.angles])
        for cached_PGSD, new_MGD in ((keys_PGSD, key_MGD), (values_PGSD, value_MGD)):
            cached_PGSD.transpose(1, 2)[self.page_U, self.offset_U] = new_MGD[: len(self.page_U)]
        return query_MND, key_MGD, value_MGD

    def _continued(self, query_MND: torch.Tensor, keys_PGSD, values_PGSD, options: AttentionOptions) -> torch.Tensor:
        """Context [M, N, D] of prompts' next tokens, whose keys and values are in the cache like the earlier ones."""
        context_MND, window, first = torch.zeros_like(query_MND), options.window, 0
        for tokens, start, pages_N in zip(self.prefill.tokens, self.prefill.starts, self.pages, strict=True):
            length, end = len(tokens), start + len(tokens)
            keys_GTD, values_GTD = (self.cache.row_of(cached, pages_N)[:, :end] for cached in (keys_PGSD, values_PGSD))
            position_T = torch.arange(end, device=query_MND.device)
            distance_QT = position_T[start:, None] - position_T
            is_seen_QT = (distance_QT >= 0) & (distance_QT <= (end if window is None else window))
            query_NQD = query_MND[first : first + length].transpose(0, 1)
            context_NQD = attend(query_NQD[None], keys_GTD[None], values_GTD[None], options, is_seen_QT)[0]
            context_MND[first : first + length] = context_NQD.transpose(0, 1)
            first += length
        return context_MND


class FusedPrefillAttention(PrefillAttention):
    """`PrefillAttention` with RoPE and cache writes in one kernel."""

    def __init__(self, weights: Weights, rotary: RotaryTable, cache: KVCache, prefill: Prefill):
        super().__init__(weights, rotary, cache, prefill)
        num_heads = weights.num_groups * weights.heads_per_group
        # the kernel leaves padding at 0 in all layers
        self.query_MND, self.key_MGD = (
            torch.zeros(len(self.position_M), heads, weights.head_dim, dtype=weights.dtype, device=weights.device)
            for heads in (num_heads, weights.num_groups)
        )

    def _rope_and_cache(
        self, qkv_MX: torch.Tensor, keys_PGSD: torch.Tensor, values_PGSD: torch.Tensor, options: AttentionOptions
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        from nemo_aligner.layers.kernels.decode_attention import rope_and_cache_

        rope_and_cache_(
            qkv_MX, self.position_M, self.page_U, self.offset_U, self.rotary.of(options), self.query_MND, self.key_MGD,
            keys_PGSD, values_PGSD,
        )  # fmt: skip
        return self.query_MND, self.key_MGD, _heads(qkv_MX, self.weights)[:, :, -1]


class DecodeAttention:
    """Attention of one new token of each of the first B rows of `cache`, each at its own position.

    Args:
        positions_B: int64 [B], positions of the newest tokens; all earlier positions are filled.
        max_context: exclusive upper bound of the positions.
    """

    def __init__(
        self, weights: Weights, rotary: RotaryTable, cache: KVCache, positions_B: torch.Tensor, max_context: int
    ):
        self.weights, self.cache, self.max_context = weights, cache, max_context
        self.table_BN = cache.table_RN[: positions_B.numel(), : -(-max_context // cache.page_size)]
        page_B1 = self.table_BN.gather(1, positions_B[:, None] // cache.page_size)
        self.page_B, self.offset_B = page_B1.squeeze(1).long(), positions_B % cache.page_size
        position_t, newest_B1 = torch.arange(max_context, device=positions_B.device), positions_B[:, None]
        self.is_seen_by_window = {None: position_t <= newest_B1}
        for window in {layer.attention.window for layer in weights.layers} - {None}:
            is_near_Bt = position_t >= newest_B1 - window
            self.is_seen_by_window[window] = self.is_seen_by_window[None] & is_near_Bt
        self.angles = rotary.at(positions_B)

    def __call__(self, number: int, qkv_BX: torch.Tensor) -> torch.Tensor:
        options = self.weights.options(number)
        query_BND, *new = _split(qkv_BX, self.weights, self.angles[options.angles])
        both = self.cache.keys_LPGSD[number], self.cache.values_LPGSD[number]
        for cached_PGSD, new_BGD in zip(both, new, strict=True):
            cached_PGSD.transpose(1, 2)[self.page_B, self.offset_B] = new_BGD
        return decode_attention(
            query_BND.unflatten(1, (self.weights.num_groups, -1)),
            *(self._of_rows(cached_PGSD)[:, :, : self.max_context] for cached_PGSD in both),
            self.is_seen_by_window[options.window],
            options,
        )

    def _of_rows(self, cached_PGSD: torch.Tensor) -> torch.Tensor:
        """[B, G, T, D], a view where a page holds a whole row: the `Schedule` keeps these in the order of the rows."""
        if self.cache.table_RN.size(1) == 1:
            return cached_PGSD[: len(self.page_B)]
        return self.cache.row_of(cached_PGSD, self.table_BN)


class FusedDecodeAttention:
    """`DecodeAttention` in one kernel, which reads only what is attended to and so needs no bound from the host."""

    def __init__(self, weights: Weights, rotary: RotaryTable, cache: KVCache, positions_B: torch.Tensor):
        self.weights, self.rotary, self.cache, self.positions_B = weights, rotary, cache, positions_B

    def __call__(self, number: int, qkv_BX: torch.Tensor) -> torch.Tensor:
        from nemo_aligner.layers.kernels.decode_attention import row_attention

        options = self.weights.options(number)
        return row_attention(
            qkv_BX,
            self.cache.keys_LPGSD[number],
            self.cache.values_LPGSD[number],
            self.cache.table_RN,
            self.positions_B,
            self.rotary.of(options),
            self.weights.heads_per_group,
            options,
        )


def _split(qkv_MX: torch.Tensor, weights: Weights, angles) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """Queries [M, G * Q, D] and keys [M, G, D] with RoPE applied, in place, and values [M, G, D]."""
    heads_MGXD = _heads(qkv_MX, weights)
    if angles is not None:
        turn_(heads_MGXD, *angles)
    return heads_MGXD[:, :, :-2].flatten(1, 2), heads_MGXD[:, :, -2], heads_MGXD[:, :, -1]


def _heads(qkv_MX: torch.Tensor, weights: Weights) -> torch.Tensor:
    """[M, G, Q + 2, D]: each group's queries, its key and its value."""
    return qkv_MX.view(len(qkv_MX), weights.num_groups, weights.heads_per_group + 2, weights.head_dim)
