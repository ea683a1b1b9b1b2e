"""`Learner`, which owns a model's gradients, its optimizer and the offloading of the optimizer's state."""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from types import MethodType
from typing import Any, Protocol

import torch
from megatron.core import parallel_state
from megatron.core.num_microbatches_calculator import reconfigure_num_microbatches_calculator
from torch.nn import Parameter

from nemo_aligner.common.device import on_cpu
from nemo_aligner.common.log import log, warn_once
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.distributed.out_of_memory import Backoff
from nemo_aligner.errors import ConfigError, NotFinite
from nemo_aligner.optim import copies, reduction, torch_hooks
from nemo_aligner.optim.added import AddedParameters
from nemo_aligner.optim.buffered import after_backward
from nemo_aligner.optim.loaded_weights import LoadedWeights
from nemo_aligner.optim.masters import MasterWeights, fresh_values
from nemo_aligner.optim.offload import OptimizerOffload
from nemo_aligner.optim.placement import StatePlacement
from nemo_aligner.optim.plain import PlainOptimizer, SyncFuncs, TrainedModel
from nemo_aligner.optim.settings import kind_of

_MAX_SKIPPED_STEPS = 5  # in a row
_LOADING_WARNING = (
    "loading the optimizer state or the reference policy ran out of memory; retrying without the CUDA graphs"
)


class Sampling(Protocol):
    """The sampler, which competes with training for the model's weights and GPU memory."""

    def leave(self) -> None:
        """End inference, after finishing whatever is being sampled."""

    def release(self, with_graphs: bool = False) -> None:
        """Free the KV cache, and `with_graphs` also the CUDA graphs."""

    def has_room_for(self, num_bytes: int) -> bool:
        """Return whether the GPU has so much memory to spare."""


class Learner:
    """Takes a model through its backward passes and optimizer steps, whatever the order of a script's calls.

    A backward pass ends inference, loads the optimizer state, and leaves reduced gradients in each parameter's `grad`.
    The step of any optimizer that holds the model's parameters comes here first. All ranks must make the same calls.

    Args:
        sampling: None for a model that does not sample.
        streams_state: the optimizer state stays on the host in training too, and each step streams it through the GPU.

    Attributes:
        kind: has the gradients, and does what differs between optimizers.
        optimizer: the one that the model has built for its callers, if any.
        schedule: the scheduler of `optim.sched`, if the steps of that optimizer advance one.
        dither_seed: with a seed, master weights round to bf16 stochastically.
        is_exclusive: nothing but the library's trainer reads the gradients or changes the weights. That spares it the
            gathering of sharded gradients and the search for edited weights, and lets it overlap the all-gather.
        num_skipped_steps: the most recent steps whose gradient was not finite.
        is_base_trained: the weights other than LoRA adapters have been trained since the model was loaded.
        is_base_saved: a file has these weights as they are.
    """

    def __init__(self, model: TrainedModel, sampling: Sampling | None = None, streams_state: bool = False):
        self._model = model
        self._sampling = sampling
        self.streams_state = streams_state
        self.dither_seed: int | None = None
        self.is_exclusive = False
        self.num_skipped_steps = 0
        self.is_base_trained = False
        self.is_base_saved = True
        self.kind = PlainOptimizer(model)
        self.optimizer: torch.optim.Optimizer | None = None
        self.schedule: torch.optim.lr_scheduler.LRScheduler | None = None
        self.placement = StatePlacement(self.kind.state_tensors)
        self.masters = MasterWeights()
        self.loaded = LoadedWeights()
        self.added = AddedParameters(model)
        self.loading_backoff = Backoff(_LOADING_WARNING, self.free_spare_memory)
        self.is_in_backward = False
        self._is_prepared = False
        self._is_stepping = False
        self._has_discarded_gradient = False
        self._has_run_backward = False
        self._has_checked_shards = False
        self._clipped_norm: float | None = None
        self._grow: Callable[[Sequence[Parameter]], None] | None = None
        self._replaced_by_adapters: set[Parameter] = set()
        chunks = model.get_model_module_list()
        self.wants_fusion = self._has_fusion = bool(chunks[0].config.gradient_accumulation_fusion)
        for chunk in chunks:
            chunk.register_forward_hook(self._watch_output)

    # The optimizer

    def use(self, kind: PlainOptimizer) -> None:
        """Finish setting up a new optimizer of Megatron's or torch's, and have it collect the gradients."""
        self.kind = kind
        self.placement = StatePlacement(kind.state_tensors)
        kind.complete(self.placement.copies, self.streams_state)
        self.dither()
        self._choose_fusion()

    def hand_out(
        self, optimizer: torch.optim.Optimizer, grow: Callable[[Sequence[Parameter]], None] | None = None
    ) -> None:
        """Make `optimizer` the one that callers step, and route its methods through this object.

        Args:
            grow: adds parameters to the optimizer; None if it cannot take any.
        """
        self.optimizer = optimizer
        self._grow = grow
        own_step = optimizer.step
        own_load = optimizer.load_state_dict

        @functools.wraps(own_step)
        def step(optimizer: torch.optim.Optimizer, closure: Callable[[], float] | None = None) -> float | None:
            loss = None if closure is None else closure()
            self._step(optimizer, own_step)
            return loss

        def zero_grad(optimizer: torch.optim.Optimizer, set_to_none: bool = True) -> None:
            self._zero([*self.kind.parameters, *self.added.without_optimizer()], set_to_none)
            torch_hooks.zero_other_gradients(optimizer, set_to_none)

        def load_state_dict(*args: Any, **kwargs: Any) -> None:
            own_load(*args, **kwargs)
            self.loaded.after_masters()

        optimizer.load_state_dict = load_state_dict
        optimizer.step = MethodType(step, optimizer)  # torch's schedulers expect a bound method
        optimizer.zero_grad = MethodType(zero_grad, optimizer)

    def drop_optimizer(self) -> None:
        """Detach the model's optimizer, whose step raises from now on."""
        self.reduce()
        self.kind.release()
        self.kind = PlainOptimizer(self._model)
        self.placement = StatePlacement(self.kind.state_tensors)
        self.optimizer = None
        self.schedule = None
        self._grow = None
        self._choose_fusion()

    def prepare_for_adapters(self) -> None:
        """Forget the optimizer and the gradients of the present parameters, which are about to be frozen for LoRA."""
        self._leave_inference()
        self.drop_optimizer()
        self.zero_grad()
        self.masters = MasterWeights()
        self._replaced_by_adapters = set(self.kind.parameters)
        self.free_spare_memory()  # CUDA graphs of earlier sampling lack the adapters

    def dither(self) -> None:
        """Have the optimizer's own master weights round stochastically, if `dither_seed` is set."""
        if self.dither_seed is not None:
            with self.placement.copies.on_host():
                self.kind.dither(self.dither_seed)

    def follow_parameters(self) -> None:
        """Add the parameters that have been unfrozen to the optimizer.

        Raises:
            ConfigError: if it cannot take them.
        """
        self.kind.find_parameters()
        if self.optimizer is None:
            return
        held = set(self.kind.held)
        missing = [parameter for parameter in self.kind.parameters if parameter.requires_grad and parameter not in held]
        if missing and self._grow is None:
            name = self._name_of(missing[0])
            raise ConfigError(
                f"{name} was frozen when this optimizer was set up, and the optimizer of a whole run or of Apex cannot "
                "take further parameters; set it up with them and freeze them afterwards, or use get_optimizer()"
            )
        if missing and self._grow is not None:
            self._leave_inference()
            self.reduce()
            self._grow(missing)

    def _choose_fusion(self) -> None:
        """Let layers accumulate in the optimizer's buffers, unless there are none, or a hook needs the gradients."""
        has_hooks = self.is_in_backward and any(parameter._backward_hooks for parameter in self.kind.held)
        fuses = self.wants_fusion and self.kind.can_fuse and not has_hooks
        if fuses == self._has_fusion:
            return
        self._has_fusion = fuses
        for chunk in self._model.get_model_module_list():
            for module in chunk.modules():
                for owner in (module, getattr(module, "config", module)):
                    if hasattr(owner, "gradient_accumulation_fusion"):
                        owner.gradient_accumulation_fusion = fuses

    # The phases

    def open(self) -> None:
        """Leave inference, set the batch sizes, and bring the optimizer state to where training needs it."""
        self._leave_inference()
        num_replicas = parallel_state.get_data_parallel_world_size()
        configure_batch_sizes(self._model.cfg.micro_batch_size, self._model.cfg.global_batch_size, num_replicas)
        if self.streams_state:
            self.offload()
        elif self.placement.is_prefetching:  # not awaited, so that the copies overlap with forward and backward
            self.prefetch()  # the first attempt may have lacked memory
        else:
            self.onload()
        self._is_prepared = True

    def open_if_closed(self) -> None:
        if not self._is_prepared:
            self.open()

    def close(self) -> None:
        """End the training phase, and offload the optimizer state for inference."""
        self.settle_weights()
        self.offload()
        self._is_prepared = False

    def settle_weights(self) -> None:
        """Finish what an optimizer step has left to do on the weights."""
        self.masters.take_back(updates_weights=False)  # after a step that has raised
        self._is_stepping = False

    def equalize_copies(self) -> None:
        """Give all copies of a weight the first rank's values, as torch's DDP does when it starts. Collective."""
        if self.is_exclusive:
            return
        self.added.check_is_on_all_ranks()
        copies.equalize_(list(self.added.by_name().values()), torch.distributed.group.WORLD)
        if differing := copies.equalize_chunks_(self.kind.parameters):
            warn_once(f"the ranks' copies of {self._name_of(differing[0])} differed, so all take the first rank's")

    def _name_of(self, parameter: Parameter) -> str:
        return next(name for name, each in self._model.named_parameters() if each is parameter)

    def prepare_for_loading(self) -> None:
        """Leave inference, and note the weights that a state dict or an archive is about to replace."""
        self._leave_inference()
        self.settle_weights()
        self.loaded.before_weights(self.kind.parameters)

    @torch.no_grad()
    def _follow_loading(self) -> None:
        """Start the master weights anew if other weights have been loaded since the last step."""
        if self.is_exclusive or not self.loaded.have_outdated_masters(self.kind.parameters):
            return
        self.masters.values.clear()
        with self.placement.copies.on_host():
            for master in self.kind.masters():
                master.values.view(-1).copy_(fresh_values(master, self.dither_seed))

    def _leave_inference(self) -> None:
        if self._sampling is not None:
            self._sampling.leave()

    # Offloading

    @property
    def can_offload(self) -> bool:
        return getattr(self._model, "to_offload_adam_states", False) and self.kind.is_distributed

    @property
    def saved_offload(self) -> OptimizerOffload | None:
        """Return the host copy from which checkpoints are written; None if they are written from the GPU."""
        is_saved_from_host = self.can_offload and kind_of(self._model.cfg.optim.name).saves_from_host and not on_cpu()
        return self.placement.copies if is_saved_from_host else None

    def offload(self) -> None:
        self.placement.offload(self.can_offload)

    def onload(self) -> None:
        self.loading_backoff.retry(self.placement.onload)

    def prefetch(self, beside_rollouts: bool = False) -> None:
        """Start moving the state back, if it fits. The KV cache is freed first, unless sampling is still running."""
        if self.streams_state or self._sampling is None:
            return
        if not beside_rollouts:
            self._sampling.release()
        elif not self._sampling.has_room_for(self.placement.copies.num_bytes_away):
            return
        self.placement.prefetch()

    def free_spare_memory(self) -> None:
        """After an out-of-memory error: free the engine's CUDA graphs and buffers, and undo a prefetch."""
        if self._sampling is not None:
            self._sampling.release(with_graphs=True)
        if self.placement.is_prefetching:
            self.offload()

    @contextlib.contextmanager
    def saving_state(self, rollouts_follow: bool) -> Iterator[None]:
        """Put the state where a checkpoint reads it, and then where training needs it unless `rollouts_follow`."""
        if self.saved_offload is not None:
            self.offload()
        else:
            self.onload()
        yield
        if not rollouts_follow and not self.streams_state:
            self.onload()

    # The gradients

    @contextlib.contextmanager
    def backward_pass(self) -> Iterator[None]:
        """Run the pipeline schedule within the block. Its gradients are added to the present ones, and reduced."""
        self.begin_backward()
        try:
            yield
        except BaseException:
            self.is_in_backward = False
            self.kind.abandon_backward()
            raise
        self.reduce()

    def begin_backward(self) -> None:
        """Prepare for a run of the pipeline schedule, which `reduce` ends."""
        self.reduce()
        self.open_if_closed()
        self.follow_parameters()
        if self._model.initialize_ub:
            self._model.initialize_ub_func()
        self._open_gradients()
        install_sync_funcs(self._model.get_model_module_list(), self.kind.sync_funcs())

    def _open_gradients(self) -> None:
        self.settle_weights()
        torch_hooks.watch(self, [*self.kind.parameters, *self.added.by_name().values()])
        self.added.begin_backward()
        self.kind.begin_backward()
        self.is_in_backward = True
        self._has_run_backward = True
        self._has_discarded_gradient = False
        self._clipped_norm = None
        self._choose_fusion()

    def _watch_output(self, chunk: torch.nn.Module, arguments: tuple, output: torch.Tensor) -> None:
        """Treat `backward()` on the result of a script's own forward pass like a pass of the pipeline schedule."""
        if output.requires_grad and not self.is_in_backward:
            output.register_hook(self._begin_script_backward)

    def _begin_script_backward(self, gradient: torch.Tensor) -> None:
        if self.is_in_backward:
            return
        self.kind.find_parameters()
        self._open_gradients()
        if parallel_state.get_pipeline_model_parallel_world_size() == 1:  # stages end at different times
            after_backward(self.reduce)
            after_backward(self.equalize_copies)

    @torch.no_grad()
    def reduce(self) -> None:
        """Reduce the gradients of the last backward pass over the ranks, unless that is done."""
        if self.is_in_backward:
            self.is_in_backward = False
            self.kind.reduce_gradients(self.is_exclusive)
            self.added.reduce()

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._zero([*self.kind.parameters, *self.added.by_name().values()], set_to_none)

    @torch.no_grad()
    def _zero(self, parameters: Sequence[Parameter], set_to_none: bool) -> None:
        for parameter in parameters:
            if set_to_none:
                parameter.grad = None
            elif parameter.grad is not None:
                parameter.grad.zero_()
        self.kind.zero_grad(self.is_in_backward)

    def gradients(self) -> list[torch.Tensor]:
        """Return this rank's gradients that are in a parameter's `grad`."""
        of_chunks = [parameter.grad for parameter in self.kind.parameters if parameter.grad is not None]
        return [*of_chunks, *self.added.gradients()]

    @property
    def has_whole_gradient(self) -> bool:
        """Return whether `gradients` are those of the whole model, so that any function of them is right."""
        return self.kind.shows_gradients and not self.is_in_backward and reduction.ranks_of_one_model().size() == 1

    @torch.no_grad()
    def gradient_norm(self) -> torch.Tensor:
        """Return the 2-norm of the whole model's gradient, a float32 scalar."""
        self.reduce()
        norm = self.kind.gradient_norm()
        if added := self.added.gradients():
            return torch.hypot(norm, torch.nn.utils.get_total_norm(added).to(norm))
        return norm

    @torch.no_grad()
    def clip_gradients(self, max_norm: float) -> float:
        """Scale the gradients so that their 2-norm is at most `max_norm`, and return the norm before."""
        norm = self.gradient_norm()
        self._clipped_norm = norm.item()
        if math.isfinite(self._clipped_norm):
            self.kind.clip_gradients(max_norm, norm)
            torch.nn.utils.clip_grads_with_norm_(list(self.added.by_name().values()), max_norm, norm)
        return self._clipped_norm

    # The step

    def prepare_for_update(self) -> None:
        """Leave inference, reduce the gradients, and wait until the optimizer state is where the update needs it."""
        self._leave_inference()
        self.reduce()
        if not self.streams_state:
            self.onload()

    def _step(self, optimizer: torch.optim.Optimizer, own_step: Callable[[], object]) -> None:
        if optimizer is not self.optimizer:
            raise RuntimeError("the model has replaced this optimizer, as add_adapter does; call get_optimizer() again")
        self.settle_weights()
        self.follow_parameters()
        self.prepare_for_update()
        if not self._admits_gradients():
            return
        self.added.check_none_is_missing(optimizer)
        self._follow_loading()
        self._is_stepping = True
        try:
            with torch.inference_mode(False), torch.no_grad():
                self._update(optimizer, own_step)
        finally:
            self.settle_weights()

    def _update(self, optimizer: torch.optim.Optimizer, own_step: Callable[[], object]) -> None:
        inner_class = type(getattr(optimizer, "optimizer", optimizer))
        optimizer_class = torch.optim.AdamW if self.kind.is_distributed else inner_class
        for added_optimizer in self.added.optimizers(optimizer_class, optimizer.param_groups):
            self._lend_masters(added_optimizer)
            added_optimizer.step()
        if not self.kind.has_masters:
            self._lend_masters(optimizer)
        self.kind.update(own_step, follows_edits=not self.is_exclusive, dither_seed=self.dither_seed)
        self.masters.take_back()
        if not self.is_exclusive:
            self.kind.finish_param_sync()

    def _lend_masters(self, optimizer: torch.optim.Optimizer) -> None:
        parameters = [*self.kind.parameters, *self.added.by_name().values()]
        self.masters.lend(optimizer, {each for each in parameters if each.grad is not None}, self.dither_seed)

    def begin_script_step(self, optimizer: torch.optim.Optimizer, parameters: Sequence[Parameter]) -> bool:
        """Prepare for the step of an optimizer that a script has built, which holds these parameters of the model.

        Returns:
            False if the optimizer must not update anything.

        Raises:
            RuntimeError: if it cannot train the model.
        """
        if self._is_stepping:
            return True
        is_frozen = not any(parameter.requires_grad for parameter in parameters)
        if is_frozen and not self._replaced_by_adapters.isdisjoint(parameters):
            raise RuntimeError("this optimizer lacks the LoRA adapters that the model has got since; build a new one")
        if not self.kind.shows_gradients and not set(self.kind.held).isdisjoint(parameters):
            raise RuntimeError("the model's distributed_fused_adam has the gradients; step model.get_optimizer()")
        torch_hooks.check_suits_layout(optimizer, parameters)
        self.settle_weights()
        self._leave_inference()
        self.reduce()
        if not self._admits_gradients():
            return False
        self.added.check_none_is_missing(optimizer)
        self._follow_loading()
        self._lend_masters(optimizer)
        return True

    def end_script_step(self) -> None:
        if not self._is_stepping:
            self.masters.take_back()

    def _admits_gradients(self) -> bool:
        """Return whether the gradient is finite on all ranks. If not, discard it with a warning.

        Raises:
            NotFinite: if that has happened in several steps in a row.
            RuntimeError: as in `check_shards_differ`.
        """
        if self._is_gradient_finite():
            # Gradients that a test has set by hand may well be equal.
            if self._has_run_backward and not (self.is_exclusive or self._has_checked_shards):
                self._has_checked_shards = copies.check_shards_differ(self.kind.parameters)
            if not self._has_discarded_gradient:  # a script's second optimizer finds no gradient at all
                self.num_skipped_steps = 0
            if not self._replaced_by_adapters:
                self.is_base_trained = True
                self.is_base_saved = False
            return True
        self.zero_grad()
        self._has_discarded_gradient = True
        self.num_skipped_steps += 1
        advice = "check the loss for NaN gradients, or lower the learning rate"
        if self.num_skipped_steps >= _MAX_SKIPPED_STEPS:
            raise NotFinite(f"the gradient was NaN or infinite in {self.num_skipped_steps} steps in a row; {advice}")
        log.warning(f"the gradient is NaN or infinite, so this optimizer step is skipped; {advice}")
        return False

    @torch.no_grad()
    def _is_gradient_finite(self) -> bool:
        if self.is_exclusive and self._clipped_norm is not None:
            return math.isfinite(self._clipped_norm)
        norm = torch.nn.utils.get_total_norm(self.gradients()) if self.kind.shows_gradients else self.gradient_norm()
        return bool(over_ranks("MIN", int(norm.isfinite())))


def install_sync_funcs(chunks: Sequence[torch.nn.Module], funcs: SyncFuncs) -> None:
    """Set the hooks with which the pipeline schedule delays, starts and finishes the optimizer's communication."""
    for chunk in chunks:
        chunk.config.no_sync_func = funcs.no_sync
        chunk.config.grad_sync_func = funcs.grad_sync
        chunk.config.param_sync_func = funcs.param_sync
        chunk.config.finalize_model_grads_func = funcs.finalize_grads


def configure_batch_sizes(mbs: int, gbs: int, dp: int = 1) -> None:
    """Reconfigure Megatron's global micro-batch calculator."""
    reconfigure_num_microbatches_calculator(
        rank=torch.distributed.get_rank() if torch.distributed.is_initialized() else 0,
        rampup_batch_size=None,
        global_batch_size=gbs,
        micro_batch_size=mbs,
        data_parallel_size=dp,
    )
