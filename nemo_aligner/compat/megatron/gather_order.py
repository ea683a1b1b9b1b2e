"""Lets `overlap_param_sync` work when the forward pass uses buckets in another order than they were registered in.

After waiting for a bucket's parameters, megatron-core 0.9 starts to gather the next bucket, and fails if that has begun
already. An attention layer's output projection is registered first and used last, so this happens if it fills a bucket.
Removal: with a megatron-core whose `finish_param_sync` checks the next bucket's `param_gather_dispatched`.
"""

import functools
from typing import Any


def apply() -> None:
    from megatron.core.distributed.param_and_grad_buffer import _ParamAndGradBucketGroup

    finish = _ParamAndGradBucketGroup.finish_param_sync
    if hasattr(finish, "__wrapped__"):
        return

    @functools.wraps(finish)
    def finish_param_sync(self: Any, skip_next_bucket_dispatch: bool = False) -> None:
        following = self.next_param_gather_bucket_group
        finish(self, skip_next_bucket_dispatch or (following is not None and following.param_gather_dispatched))

    _ParamAndGradBucketGroup.finish_param_sync = finish_param_sync
