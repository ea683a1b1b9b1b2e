"""Keeps `model.rs.memory.reserved_gib` of a GPU free for other processes while this one samples."""

import weakref

import torch

from nemo_aligner.device import used_by_others

# Bytes, by the model that asks for them. The models of a process share its GPU, so the largest value holds for all.
_reserved: weakref.WeakKeyDictionary[object, int] = weakref.WeakKeyDictionary()


def reserve(owner: object, gib: float | None) -> None:
    """Reserve GiB of this process's GPU for other processes, for as long as `owner` exists."""
    _reserved[owner] = int((gib or 0) * 2**30)


def unclaimed_bytes(index: int) -> int:
    """Return the reserved bytes of a GPU that other processes do not hold yet."""
    reserved = max(_reserved.values(), default=0)
    return max(0, reserved - used_by_others(index)) if reserved else 0


def vacate_reserved(device: torch.device) -> None:
    """Return torch's unused blocks to the driver if they occupy reserved memory. Call it after a large allocation.

    Torch's allocator keeps those blocks until the GPU is full, and so takes new memory for a tensor that fits in none.
    """
    if device.type == "cuda" and torch.cuda.mem_get_info(device.index)[0] < unclaimed_bytes(device.index):
        torch.cuda.empty_cache()
