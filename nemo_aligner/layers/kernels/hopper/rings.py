"""Rings of blocks in shared memory, which the copy engine (TMA) fills and the tensor cores read.

Step i of a loop has stage i % STAGES of each ring. A stage has one barrier for all rings, which is told how many bytes
to expect, and opens when these have come. What lies outside a tensor comes as zeros, and costs no bandwidth.
"""

import torch
from triton.experimental import gluon
from triton.experimental.gluon import language as gl
from triton.experimental.gluon.language.nvidia.hopper import fence_async_shared, mbarrier
from triton.experimental.gluon.nvidia.hopper import TensorDescriptor

from nemo_aligner.compat.torch.gluon import barrier


def in_blocks(x: torch.Tensor, *shape: int) -> TensorDescriptor:
    """Return a TMA descriptor that reads `x` in blocks of this shape.

    The elements must have 16 bits, and a block's row must have a multiple of 64 of them.
    """
    return TensorDescriptor.from_tensor(x, list(shape), gl.NVMMASharedLayout(128, 16, len(shape)))


@gluon.jit
def stage_barriers(STAGES: gl.constexpr):
    ready = gl.allocate_shared_memory(gl.int64, [STAGES, 1], mbarrier.MBarrierLayout())
    for stage in gl.static_range(STAGES):
        mbarrier.init(ready.index(stage), count=1)
    publish()
    return ready


@gluon.jit
def filled_stage(ready, step):
    """Wait until the ring buffer's stage for this loop step is loaded into shared memory, and return its index."""
    stage = step % ready.shape[0]
    mbarrier.wait(ready.index(stage), step // ready.shape[0] % 2)
    return stage


@gluon.jit
def publish():
    """Let the copy engine and the tensor cores see what threads have written to shared memory."""
    fence_async_shared()
    barrier()


@gluon.jit
def accumulator(ROWS: gl.constexpr, COLUMNS: gl.constexpr):
    """Return a float32 tile of zeros in the tensor cores' layout.

    Four warps take 64 rows at a time, but as few as 8 columns, so tokens and queries are the columns.
    """
    layout: gl.constexpr = gl.NVMMADistributedLayout([3, 0], [gl.num_warps(), 1], [16, COLUMNS, 16])
    return gl.zeros([ROWS, COLUMNS], gl.float32, layout)
