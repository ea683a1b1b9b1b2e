"""The gradients of megatron-core's distributed optimizer, which shards its state and reduce-scatters the gradients."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from megatron.core.distributed import DistributedDataParallel
from megatron.core.distributed.param_and_grad_buffer import shard_buffer
from torch.nn import Parameter

from nemo_aligner.optim import mcore_state, reduction
from nemo_aligner.optim.buffered import BufferedOptimizer
from nemo_aligner.optim.masters import Master, follow_edits_
from nemo_aligner.optim.mcore_state import MOMENTS, Shard
from nemo_aligner.optim.offload import OptimizerOffload
from nemo_aligner.optim.plain import Sync, SyncFuncs, TrainedModel


class McoreOptimizer(BufferedOptimizer):
    """The gradients and the state of the optimizer `mcore_distributed_optim`."""

    is_distributed = True
    _offload: OptimizerOffload

    def __init__(self, model: TrainedModel, optimizer: torch.optim.Optimizer):
        self._chunks: list[DistributedDataParallel] = list(model.model)
        super().__init__(model, optimizer)
        self._buckets = [
            group for chunk in self._chunks for group in chunk.bucket_groups + chunk.expert_parallel_bucket_groups
        ]
        self._places = [(parameter, parameter.data) for parameter in self.held]
        self._is_scattered = False
        self._follows_edits = False
        self._dither_seed: int | None = None
        self._reset_buckets()

    def _held_parameters(self) -> list[Parameter]:
        return [parameter for chunk in self._chunks for parameter in chunk.params_with_grad]

    # The backward pass

    def sync_funcs(self) -> SyncFuncs:
        def of_chunks(name: str, is_used: bool) -> Sync:
            functions = [getattr(chunk, name) for chunk in self._chunks]
            if not is_used:
                return None
            return functions[0] if len(functions) == 1 else functions

        config = self._chunks[0].ddp_config
        overlaps = config.overlap_grad_reduce
        return SyncFuncs(
            no_sync=of_chunks("no_sync", overlaps),
            grad_sync=of_chunks("start_grad_sync", overlaps and self.model.cfg.optim.get("align_grad_reduce", True)),
            param_sync=of_chunks("start_param_sync", config.overlap_param_gather and config.align_param_gather),
            finalize_grads=self._scatter,
        )

    def begin_backward(self) -> None:
        self._reset_buckets()
        super().begin_backward()

    def abandon_backward(self) -> None:
        self._reset_buckets()
        super().abandon_backward()

    def zero_grad(self, is_in_backward: bool) -> None:
        self._reset_buckets()
        super().zero_grad(is_in_backward)

    def _reset_buckets(self) -> None:
        self._is_scattered = False
        for group in self._buckets:
            # A backward pass that ran out of memory may have started reductions, which megatron-core does not forget.
            if group.grad_reduce_handle is not None:
                group.finish_grad_sync()
            group.reset()
            group.is_last_microbatch = False  # until the pipeline schedule says so, hooks start no reduction

    def _zero_buffers(self) -> None:
        for chunk in self._chunks:
            for buffer in chunk.buffers + chunk.expert_parallel_buffers:
                buffer.reset()

    def _scatter(self, *schedule_arguments: object) -> None:
        """Leave each replica the mean of its shard of the gradients."""
        for group in self._buckets:
            # The hooks start an overlapped reduction, but not that of a bucket with a frozen parameter.
            if group.ddp_config.overlap_grad_reduce and group.grad_reduce_handle is None:
                group.start_grad_sync()
            group.finish_grad_sync()
        self._is_scattered = True

    def reduce_gradients(self, is_exclusive: bool) -> None:
        if not self._is_scattered:
            self._scatter()
        self._reset_buckets()
        if not is_exclusive:
            self._gather()
        self._show_gradients()
        self._sum_partial_gradients()
        self._sum_tied_gradients()

    def _gather(self) -> None:
        for group in self._buckets:
            if group.data_parallel_world_size == 1:
                continue
            for bucket in group.buckets:
                shard = shard_buffer(bucket.grad_data, group.data_parallel_world_size)[group.data_parallel_rank]
                torch.distributed.all_gather_into_tensor(bucket.grad_data, shard, group=group.data_parallel_group)

    # The reduced gradients

    def gradient_norm(self) -> torch.Tensor:
        """Return the norm over all ranks' shards, which are valid even if the gradients have not been gathered."""
        self._collect_gradients()
        self.optimizer.mcore_optimizer.prepare_grads()
        gradients = [x for each in self.optimizer.distributed_optimizers for x in each.get_main_grads_for_grad_norm()]
        return reduction.norm_over_ranks(gradients, torch.distributed.group.WORLD)

    def clip_gradients(self, max_norm: float, norm: torch.Tensor) -> None:
        factor = max_norm / (norm.item() + 1e-6)  # same epsilon as torch
        if factor < 1:
            for chunk in self._chunks:
                chunk.scale_gradients(factor)

    # The optimizer

    def update(self, step: Callable[[], object], follows_edits: bool, dither_seed: int | None) -> None:
        self._collect_gradients()
        if follows_edits:
            self._return_to_buffers()
        self._follows_edits = follows_edits
        self._dither_seed = dither_seed
        step()
        for group in self._buckets:  # a forward pass since the backward pass has gathered the earlier weights
            group.param_gather_dispatched = group.param_gather_handle is not None

    def _return_to_buffers(self) -> None:
        """Move weights that a script has assigned to `data` into the buffer that the optimizer updates."""
        for parameter, place in self._places:
            if parameter.data_ptr() != place.data_ptr():
                parameter.data = place.copy_(parameter.detach())

    def _follow_edits(self, part: list[Shard]) -> None:
        if self._follows_edits:
            follow_edits_([shard.master for shard in part if shard.master is not None], self._dither_seed)

    def finish_param_sync(self) -> None:
        for group in self._buckets:
            if group.ddp_config.overlap_param_gather:
                group.finish_param_sync(skip_next_bucket_dispatch=True)

    def state_tensors(self) -> Iterator[torch.Tensor]:
        for distributed in self.optimizer.distributed_optimizers:
            for state in distributed.optimizer.state.values():
                yield from (state[key] for key in MOMENTS if key in state)
            for group in distributed.shard_fp32_from_float16_groups:
                yield from group

    def masters(self) -> Iterator[Master]:
        for distributed in self.optimizer.distributed_optimizers:
            yield from (shard.master for shard in mcore_state.shards_of(distributed) if shard.master is not None)

    def complete(self, offload: OptimizerOffload, streams_state: bool) -> None:
        """Finish setting up a new optimizer: create Adam's moments, and patch its step and its checkpoint methods.

        Checkpoints read and write offloaded state on the host. With `streams_state`, the new state is offloaded to the
        host at once. Biases and norms are exempted from weight decay.
        """
        self._offload = offload
        for distributed in self.optimizer.distributed_optimizers:
            # Megatron's scheduler, which NeMo does not use, would exempt biases and norms from weight decay
            for group in distributed.optimizer.param_groups:
                group["weight_decay"] *= group["wd_mult"]
            for part in mcore_state.parts_of(distributed):
                mcore_state.create_moments(distributed.optimizer, part)
                if streams_state:
                    offload.offload()
                    torch.cuda.synchronize()  # so that the next part gets the same memory
            mcore_state.step_in_parts(distributed, offload, self._follow_edits)
        mcore_state.save_and_restore_where_it_is(self.optimizer, offload)

    def state_by_name(self) -> dict[str, Any]:
        """Return the names of the parameters that the optimizer holds, and host copies of this rank's state of them."""
        names = self._names()
        states: dict[str, dict[str, Any]] = {}
        with self._offload.on_host():
            for distributed in self.optimizer.distributed_optimizers:
                states |= mcore_state.state_by_name(distributed, names)
        return {"held": [names[each] for each in self.held if each in names], "state": states}

    def load_state_by_name(self, saved: Mapping[str, Any]) -> None:
        """Load a result of `state_by_name`. Collective over the replicas if that had other parameters."""
        names = self._names()
        earlier = set(saved["held"])
        has_other_shards = earlier != {names[parameter] for parameter in self.held}
        with self._offload.on_host():
            for distributed in self.optimizer.distributed_optimizers:
                reshards = []
                if has_other_shards:
                    buffered = (parameter for buffer in distributed.buffers for parameter in buffer.param_index_map)
                    reshards = [parameter for parameter in buffered if names[parameter] in earlier]
                mcore_state.load_state_by_name(distributed, names, saved["state"], reshards)

    @torch.no_grad()
    def load_state_by_position(self, saved: Mapping[str, Any]) -> None:
        """Load a script's state dict of format 1, which lists the tensors in the order of `state_tensors`."""
        self.optimizer.load_state_dict(saved["settings"])
        with self._offload.on_host():
            for tensor, values in zip(self.state_tensors(), saved["shards"], strict=True):
                tensor.copy_(values)

    def _names(self) -> dict[Parameter, str]:
        return {parameter: name for name, parameter in self.model.named_parameters()}

    def release(self) -> None:
        super().release()
        for chunk in self._chunks:
            chunk.grad_accs.clear()  # which removes the hooks that fill the buffers
            chunk.param_to_bucket_group.clear()  # and this disables those that an autograd graph keeps alive
            for hook in chunk.remove_forward_pre_hook_handles.values():
                hook.remove()
        for parameter in self.held:
            del parameter.grad_added_to_main_grad
        self.model.model = [chunk.module for chunk in self._chunks]


@contextmanager
def lending_gradient_buffers(chunks: list[DistributedDataParallel]) -> Iterator[None]:
    """Free the GPU's gradient buffers within the block, and reallocate them as zeros afterwards.

    Master weights that are to leave the GPU are then created in the memory of the gradients, which is as large.
    """
    buffers = [buffer for chunk in chunks for buffer in chunk.buffers + chunk.expert_parallel_buffers]
    gradients = [buffer.grad_data for buffer in buffers if buffer.grad_data.is_cuda]
    for gradient in gradients:
        gradient.untyped_storage().resize_(0)
    torch.cuda.empty_cache()
    yield
    torch.cuda.empty_cache()
    for gradient in gradients:
        gradient.untyped_storage().resize_(gradient.nbytes)
        gradient.zero_()
