"""Keeps a tied embedding from overlapping the bucket before it, with pipeline parallelism and a distributed optimizer.

megatron-core 0.9 aligns parameters to 64 values and buckets to 128, but does not move the embedding, which has its own
bucket, to the padded end of the one before. Its optimizer then finds the embedding in two buckets, and fails.
Removal: with a megatron-core whose `_ParamAndGradBuffer` always pads before a new bucket.
"""

import functools
from typing import Any

import torch

_PARAMETER_ALIGNMENT, _BUCKET_ALIGNMENT = 64, 128


def apply() -> None:
    from megatron.core.distributed.param_and_grad_buffer import _ParamAndGradBuffer

    construct = _ParamAndGradBuffer.__init__
    if hasattr(construct, "__wrapped__"):
        return

    @functools.wraps(construct)
    def construct_aligned(
        self: Any, ddp_config: Any, param_dtype: Any, grad_dtype: Any, params: list[torch.nn.Parameter],
        data_parallel_group: Any, bucket_size: int | None, *args: Any, **kwargs: Any,
    ) -> None:  # fmt: skip
        ordered = _aligned_order(params, bucket_size) if ddp_config.use_distributed_optimizer else params
        construct(self, ddp_config, param_dtype, grad_dtype, ordered, data_parallel_group, bucket_size, *args, **kwargs)

    _ParamAndGradBuffer.__init__ = construct_aligned


def _aligned_order(parameters: list[torch.nn.Parameter], bucket_size: int | None) -> list[torch.nn.Parameter]:
    """Return the parameters, with a tied embedding moved to the end if its gradient bucket would be misaligned.

    The buffer is filled from the last parameter, so the embedding then begins at offset 0.
    """
    filled = 0  # of the current bucket, which begins at an aligned place
    for parameter in reversed(parameters):
        filled += -filled % _PARAMETER_ALIGNMENT
        if getattr(parameter, "shared_embedding", False) and filled % _BUCKET_ALIGNMENT:
            return [*(each for each in parameters if each is not parameter), parameter]
        filled += parameter.numel()
        if bucket_size is not None and filled >= bucket_size:
            filled = 0
    return parameters
