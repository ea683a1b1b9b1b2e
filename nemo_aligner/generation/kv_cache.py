"""KV cache of the rows in flight, allocated once, and the memory available for it.

Legend: L layers, P pages, S positions per page, R rows, N pages per row, G key/value groups of this rank, T positions
per row, D channels per head.
"""

import functools
import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import psutil
import torch
from megatron.core import parallel_state

from nemo_aligner.common.cgroup import memory_limits
from nemo_aligner.common.device import free_gpu_memory
from nemo_aligner.common.tensors import copy_rows_, lazy_zeros, to_device_async
from nemo_aligner.distributed.agreement import world_size
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.generation.cuda_graph import pools_in_use
from nemo_aligner.generation.reserved_memory import unclaimed_bytes
from nemo_aligner.generation.state_cache import StateCache
from nemo_aligner.layers.sublayer import KVSpec

# The rest is for activations, logits and fragmentation.
USABLE_SHARE = 0.85
_LEAST_BYTES = 2**30  # that `reserved_gib` leaves for sampling; with less, it would hardly advance


class KVCache:
    """Keys and values [L, P, G, S, D] for each shape (G, D) of layers, in pages of S positions; and each row's pages.

    Position t of row r is in page `table_RN[r, t // S]`; the `Scheduler` decides which. Behind its pages the cache has
    one that belongs to nobody, where idle rows write. `states` are those of recurrent layers, if the model has any.
    """

    def __init__(
        self,
        *,
        num_layers: Mapping[KVSpec, int],
        num_pages: int,
        page_size: int,
        table_RN: torch.Tensor,
        dtype: torch.dtype,
        states: StateCache | None = None,
    ):
        """`table_RN`: int32 on the cache's device, which may outlive it, so that captured graphs find it again."""
        # One allocation: torch's allocator might swap two of equal size when they are allocated again, which would
        # invalidate captured graphs. Zeros: attention multiplies masked positions by 0, which must not meet a NaN.
        shapes = [(2, count, num_pages + 1, G, page_size, D) for (G, D), count in num_layers.items()]
        sizes = list(map(math.prod, shapes))
        # Other ranks and micro-batches size their caches by the free memory, so they must see this one as used.
        is_lazy = table_RN.device.type == "cpu" and world_size() == 1
        zeros = lazy_zeros if is_lazy else functools.partial(torch.zeros, device=table_RN.device)
        self._memory = zeros((sum(sizes),), dtype=dtype)
        self._both_2LPGSD = dict(
            zip(num_layers, map(torch.Tensor.view, self._memory.split(sizes), shapes), strict=True)
        )
        self._of_layers = {spec: list(zip(*both, strict=True)) for spec, both in self._both_2LPGSD.items()}
        self.num_pages, self.page_size, self.table_RN = num_pages, page_size, table_RN.fill_(num_pages)
        self.states = states

    def of_layer(self, spec: KVSpec, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        """The keys and the values, [P, G, S, D] each, of one of the layers with this shape."""
        return self._of_layers[spec][index]

    @property
    def capacity(self) -> int:
        """Positions of a row at most."""
        return self.table_RN.size(1) * self.page_size

    @property
    def num_bytes(self) -> int:
        return self._memory.nbytes

    @property
    def pointers(self) -> tuple[int, ...]:
        """Determines the address of every page. A cache of another size may begin at the same one."""
        of_states = () if self.states is None else self.states.layout
        return self._memory.data_ptr(), self.num_bytes, self.table_RN.data_ptr(), *of_states

    def assign_(self, pages: Mapping[int, Sequence[int | None]]) -> None:
        """Set the pages of some rows; None for one that is no longer read."""
        unused, width = self.num_pages, self.table_RN.size(1)
        lengths_B = np.array([len(of_row) for of_row in pages.values()])
        lines_BN = np.full((len(pages), width), unused, np.int32)
        listed = [unused if page is None else page for of_row in pages.values() for page in of_row]
        lines_BN[np.arange(width) < lengths_B[:, None]] = listed
        rows_B = to_device_async(torch.from_numpy(np.array([*pages])), self.table_RN.device)
        self.table_RN.index_copy_(0, rows_B, to_device_async(torch.from_numpy(lines_BN), self.table_RN.device))

    def read(self, page_M: torch.Tensor, position_M: torch.Tensor) -> "Entries":
        """Return a copy of the keys and values of tokens, given their pages and their positions in their rows."""
        offset_M = position_M % self.page_size
        return Entries(page_M, offset_M, [both[:, :, page_M, :, offset_M] for both in self._both_2LPGSD.values()])

    def write_(self, entries: "Entries") -> None:
        """Store keys and values at the places from which they were read."""
        for both, values in zip(self._both_2LPGSD.values(), entries.values, strict=True):
            both[:, :, entries.page_M, :, entries.offset_M] = values

    def copy_pages_(self, sources: Mapping[int, int], length: int, layers: Mapping[KVSpec, slice]) -> None:
        """Copy the first `length` positions of each source page to its target; all are read before any is written."""
        if parts := [self._both_2LPGSD[spec][:, own, :, :, :length].movedim(0, 2) for spec, own in layers.items()]:
            copy_rows_(parts, sources)


class Entries(NamedTuple):
    """The keys and values of some tokens, with one tensor for each shape of layer, and their places in a cache."""

    page_M: torch.Tensor
    offset_M: torch.Tensor
    values: list[torch.Tensor]


def bytes_per_position(num_layers: Mapping[KVSpec, int], dtype: torch.dtype) -> int:
    """Bytes of the keys and values of one token."""
    return 2 * sum(count * math.prod(spec) for spec, count in num_layers.items()) * dtype.itemsize


def usable_memory(device: torch.device) -> int:
    """Bytes that KV caches may use now: most of the memory that is neither in use nor reserved for others."""
    if device.type == "cpu":
        available = min([psutil.virtual_memory().available, *(limit.available for limit in memory_limits())])
        return int(available * USABLE_SHARE)
    cached = cached_memory(torch.cuda.memory_snapshot(), device.index, pools_in_use())
    available = free_gpu_memory(device.index) + cached
    if unclaimed := unclaimed_bytes(device.index):
        unreserved = torch.cuda.mem_get_info(device.index)[0] + cached - unclaimed
        available = min(available, max(unreserved, _LEAST_BYTES))
    return int(available * USABLE_SHARE)


def cached_memory(segments: list[dict], device_index: int, pools_of_graphs: Collection[tuple[int, int]]) -> int:
    """Bytes that torch's caching allocator holds free on a device.

    Args:
        segments: from `torch.cuda.memory_snapshot()`, in which a graph's private memory looks free between replays.
        pools_of_graphs: pools whose memory only captured graphs can use. Pools without graphs do not belong here: torch
            empties them before it runs out of memory.
    """
    return sum(
        segment["total_size"] - segment["allocated_size"]
        for segment in segments
        if segment["device"] == device_index and segment["segment_pool_id"] not in pools_of_graphs
    )


def min_over_ranks(number: int) -> int:
    """The minimum of `number` over the ranks of a replica, which must generate the same rows. Collective over them."""
    if num_ranks_of_replica() == 1:
        return number
    return over_ranks("MIN", number, parallel_state.get_model_parallel_group())


def num_ranks_of_replica() -> int:
    """1 without initialized model parallelism."""
    is_initialized = parallel_state.model_parallel_is_initialized()
    return parallel_state.get_model_parallel_group().size() if is_initialized else 1
