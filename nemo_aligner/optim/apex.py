"""Support for Apex's `DistributedFusedAdam`, which shards its state and reduces gradients bucket by bucket."""

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

import torch
from torch.nn import Parameter

from nemo_aligner.common.rounding import dither_
from nemo_aligner.errors import ConfigError
from nemo_aligner.optim.masters import Master, follow_edits_
from nemo_aligner.optim.offload import OptimizerOffload
from nemo_aligner.optim.plain import PlainOptimizer, SyncFuncs
from nemo_aligner.optim.reduction import is_counted_here

SHARDS = ("params_shard", "param_remainders_shard", "exp_avg_shard", "exp_avg_sq_shard")
OTHER_OPTIMIZERS = "set model.optim.name to mcore_distributed_optim or adamw"


class ApexOptimizer(PlainOptimizer):
    """The gradients and the state of the optimizer `distributed_fused_adam`, which keeps both to itself."""

    is_distributed = True
    shows_gradients = False
    has_masters = True
    can_fuse = True
    _has_buffers = False
    _offload: OptimizerOffload

    def sync_funcs(self) -> SyncFuncs:
        no_sync = partial(self.optimizer.no_sync, greedy_grad_copy=self.model.megatron_amp_O2)
        return SyncFuncs(no_sync, self.model.reduce_overlap_gradients, self.model.sync_overlap_parameters)

    def begin_backward(self) -> None:
        if not all(parameter.requires_grad for parameter in self.held):
            raise ConfigError(f"distributed_fused_adam cannot freeze a parameter that it trains; {OTHER_OPTIMIZERS}")
        if not self._has_buffers:
            self.zero_grad(is_in_backward=False)
        for module in self.model.get_model_module_list():
            if hasattr(module, "embedding"):
                for parameter in module.embedding.parameters():
                    parameter.data_ptr()  # starts their all-gather, as torch passes them to C++ without such an access
        self._undo_sums()

    def _gradient_of(self, parameter: Parameter) -> torch.Tensor | None:
        return parameter.main_grad if self.model.megatron_amp_O2 else parameter.grad

    def reduce_gradients(self, is_exclusive: bool) -> None:
        self._sum_partial_gradients()
        self.optimizer._finish_bucket_grad_sync()
        self._sum_tied_gradients()

    def zero_grad(self, is_in_backward: bool) -> None:
        type(self.optimizer).zero_grad(self.optimizer)  # the instance's method leads here
        self._has_buffers = True

    def finish_param_sync(self) -> None:
        for parameter in self.optimizer.parameters():
            # Apex's own copy accesses the parameter; the hook would then restart the copy recursively and fail.
            parameter._pre_forward_hook_is_enabled = False
        self.optimizer.param_sync()

    def gradient_norm(self) -> torch.Tensor:
        # Apex caches this norm for clipping; otherwise it would take the norm over all its parameters.
        return self.optimizer.grad_norm(parameters=[x for x in self.optimizer.parameters() if is_counted_here(x)])

    def clip_gradients(self, max_norm: float, norm: torch.Tensor) -> None:
        # Apex divides by its own norm, which lacks the parameters that a subclass has added.
        share = (self.gradient_norm() + 1e-6) / (norm + 1e-6)
        self.optimizer.clip_grad_norm(max_norm * share.item())

    def update(self, step: Callable[[], object], follows_edits: bool, dither_seed: int | None) -> None:
        if follows_edits and self._offload.num_bytes_away == 0:
            follow_edits_(list(self.masters()), dither_seed)
        step()

    def masters(self) -> Iterator[Master]:
        """Yield the master weights that are stored in float32. The others are made from the weights in each step."""
        for bucket in self.optimizer.state["buckets"]:
            if bucket.params_shard is None or bucket.params_shard.dtype != torch.float32:
                continue
            for fragment in bucket.fragments:
                parameter = self.optimizer.parameter(fragment)
                if fragment.in_local_shard and parameter.dtype == torch.bfloat16:
                    values = bucket.params_shard[slice(*fragment.shard_range)]
                    yield Master(parameter, fragment.shard_param_range[0], values)

    def state_tensors(self) -> Iterator[torch.Tensor]:
        for bucket in self.optimizer.state["buckets"]:
            yield from _tensors_of(bucket)

    def dither(self, seed: int) -> None:
        """Add noise below bf16's precision to the master weights, so that later steps round to bf16 stochastically.

        An Apex bucket has its master weights in float32, or has only the 16 bits that its bf16 weights lack. Apex
        rebuilds a master weight by adding this signed remainder to the bits of the bf16 weight. The remainders must
        still be zero, since dithering nonzero remainders would also change the weights.
        """
        for bucket in self.optimizer.state["buckets"]:
            for fragment in bucket.fragments:
                weight = self.optimizer.parameter(fragment).detach()
                if not fragment.in_local_shard or weight.dtype != torch.bfloat16:
                    continue
                (start, end), in_shard = fragment.shard_param_range, slice(*fragment.shard_range)
                if bucket.params_shard is not None and bucket.params_shard.dtype == torch.float32:
                    dither_(bucket.params_shard[in_shard], weight, seed, start)
                elif bucket.param_remainders_shard is not None:
                    master = weight.view(-1)[start:end].float()
                    dither_(master, weight, seed, start)
                    bucket.param_remainders_shard[in_shard] = master.view(torch.int16)[::2]  # little-endian

    def complete(self, offload: OptimizerOffload, streams_state: bool) -> None:
        self._offload = offload
        if streams_state:
            _step_bucket_by_bucket(self.optimizer, offload)

    def release(self) -> None:
        raise ConfigError(f"the model's distributed_fused_adam cannot be replaced once it exists; {OTHER_OPTIMIZERS}")


def _step_bucket_by_bucket(optimizer: Any, offload: OptimizerOffload) -> None:
    """Patch Apex's optimizer so that its step moves offloaded state through the GPU, one bucket at a time.

    Parameters must have storage separate from the state, as in bf16 with `megatron_amp_O2`.

    Apex 25.04 steps all buckets in one or two calls of a private method, without a hook in between. Removal: once
    Apex has such a hook. tests/gpu/test_training_script.py detects a change of that method: it compares the losses
    with a streamed state to those with a resident one.
    """
    step_of_buckets = optimizer._local_step

    def local_step(bucket_ids: list[int]) -> None:
        if offload.num_bytes_away == 0:
            step_of_buckets(bucket_ids)
            return
        buckets = optimizer.state["buckets"]
        with closing(offload.passing_through({i: _tensors_of(buckets[i]) for i in bucket_ids})) as turns:
            for bucket_id in turns:
                step_of_buckets([bucket_id])

    optimizer._local_step = local_step


def _tensors_of(bucket: Any) -> Iterator[torch.Tensor]:
    """Return an iterator over this rank's shards of a bucket's master weights and Adam moments."""
    shards = (getattr(bucket, name) for name in SHARDS)
    return (shard for shard in shards if shard is not None)
