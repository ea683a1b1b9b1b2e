"""The gradients of a model whose optimizer is an ordinary one of torch's, or which has none."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol

import torch
from megatron.core import parallel_state
from omegaconf import DictConfig
from torch.nn import Parameter

from nemo_aligner.common.rounding import dither_
from nemo_aligner.layers.mixture_layer import is_of_parallel_expert
from nemo_aligner.optim import reduction
from nemo_aligner.optim.masters import Master
from nemo_aligner.optim.offload import OptimizerOffload

# One function, or one for each chunk of the model.
type Sync = Callable | Sequence[Callable] | None


class SyncFuncs(NamedTuple):
    """The synchronization hooks of `ModelParallelConfig` that megatron-core's schedule calls around micro-batches."""

    no_sync: Sync = None
    grad_sync: Sync = None
    param_sync: Sync = None
    finalize_grads: Callable | None = None


class TrainedModel(Protocol):
    """The part of NeMo's `MegatronGPTModel` that training uses."""

    cfg: DictConfig
    model: torch.nn.Module | list[torch.nn.Module]
    megatron_amp_O2: bool
    initialize_ub: bool

    def initialize_ub_func(self) -> None: ...

    def get_model_module_list(self) -> list[torch.nn.Module]: ...

    def named_children(self) -> Iterator[tuple[str, torch.nn.Module]]: ...

    def named_parameters(self, prefix: str = "", recurse: bool = True) -> Iterator[tuple[str, Parameter]]: ...

    def reduce_overlap_gradients(self, params: Sequence[Parameter] | None = None) -> None: ...

    def sync_overlap_parameters(self, params: Sequence[Parameter] | None = None) -> None: ...


class PlainOptimizer:
    """Reduces and clips the gradients that autograd leaves in each parameter's `grad`.

    A subclass does the same for an optimizer that collects the gradients in buffers of its own. Between backward
    passes, `grad` is always the truth: it is reduced over the ranks, a script may change it, and None means that the
    parameter is not updated.

    Attributes:
        optimizer: None until the model has one.
        held: the parameters that the optimizer can update, in its order.
        parameters: those of this rank's model chunks, without any that a subclass has added.
    """

    is_distributed = False  # whether its state is sharded over the replicas, and can be offloaded
    shows_gradients = True  # whether `grad` has them
    has_masters = False  # whether it keeps float32 master weights itself
    can_fuse = False  # whether layers can accumulate their weight gradients in `main_grad`

    def __init__(self, model: TrainedModel, optimizer: torch.optim.Optimizer | None = None):
        self.model = model
        self.optimizer: torch.optim.Optimizer = optimizer
        self.find_parameters()
        self.held = self._held_parameters()

    def find_parameters(self) -> None:
        chunks = self.model.get_model_module_list()
        self.parameters = [parameter for chunk in chunks for parameter in chunk.parameters()]

    def _held_parameters(self) -> list[Parameter]:
        groups = [] if self.optimizer is None else self.optimizer.param_groups
        return [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]

    # The backward pass

    def sync_funcs(self) -> SyncFuncs:
        """Return the synchronization hooks that the pipeline schedule needs for a forward and backward pass.

        Gradients are reduced during or after the last micro-batch, never earlier, because replicas may have different
        numbers of micro-batches.
        """
        return SyncFuncs()

    def begin_backward(self) -> None:
        """Prepare for a backward pass that adds to the present gradients."""
        for parameter in self.parameters:
            if parameter.requires_grad and parameter.grad is None and parameter.dtype == torch.bfloat16:
                parameter.grad_dtype = torch.float32  # so that the sum over micro-batches is exact
        self._undo_sums()

    def _undo_sums(self) -> None:
        """Scale the reduced gradients so that the next reduction reproduces them. A mean over ranks needs nothing."""
        tied = reduction.tied_copy(self.model.get_model_module_list())
        for parameter, gradient in self._trained_gradients():
            if reduction.has_partial_gradient(parameter):
                gradient.div_(parallel_state.get_tensor_model_parallel_world_size())
            if is_of_parallel_expert(parameter):
                gradient.mul_(parallel_state.get_expert_model_parallel_world_size())
            if parameter is tied:
                gradient.div_(2)

    def abandon_backward(self) -> None:
        """End a backward pass that has failed, without a collective. The gradients stay incomplete."""

    def reduce_gradients(self, is_exclusive: bool) -> None:
        """Reduce the gradients of a backward pass over all ranks.

        Args:
            is_exclusive: only the optimizer reads them, so a rank needs no more than its shard.
        """
        self._sum_partial_gradients()
        reduction.average_over_replicas_([parameter for parameter, _ in self._trained_gradients()])
        self._sum_tied_gradients()

    def _gradient_of(self, parameter: Parameter) -> torch.Tensor | None:
        return parameter.grad

    def _trained_gradients(self) -> list[tuple[Parameter, torch.Tensor]]:
        trained = (parameter for parameter in self.parameters if parameter.requires_grad)
        pairs = ((parameter, self._gradient_of(parameter)) for parameter in trained)
        return [(parameter, gradient) for parameter, gradient in pairs if gradient is not None]

    def _sum_partial_gradients(self) -> None:
        pairs = self._trained_gradients()
        partial = [gradient for parameter, gradient in pairs if reduction.has_partial_gradient(parameter)]
        reduction.all_reduce_(partial, parallel_state.get_tensor_model_parallel_group())

    def _sum_tied_gradients(self) -> None:
        tied = reduction.tied_copy(self.model.get_model_module_list())
        if tied is not None and tied.requires_grad:
            torch.distributed.all_reduce(self._gradient_of(tied), group=parallel_state.get_embedding_group())

    # The reduced gradients

    def zero_grad(self, is_in_backward: bool) -> None:
        """Forget the gradients that are not in a parameter's `grad`."""

    def gradient_norm(self) -> torch.Tensor:
        """Return the 2-norm of the whole model's gradient, a float32 scalar. Collective."""
        parameters = dict.fromkeys([*self.held, *self.parameters])  # the order decides the last bits
        counted = [each.grad for each in parameters if each.grad is not None and reduction.is_counted_here(each)]
        return reduction.norm_over_ranks(counted, reduction.ranks_of_one_model())

    def clip_gradients(self, max_norm: float, norm: torch.Tensor) -> None:
        """Scale the gradients by `max_norm / norm` if that is below 1."""
        torch.nn.utils.clip_grads_with_norm_(self.parameters, max_norm, norm)

    # The optimizer

    def update(self, step: Callable[[], object], follows_edits: bool, dither_seed: int | None) -> None:
        """Call `step`, the optimizer's own method, for the parameters that have a gradient.

        Args:
            follows_edits: the weights may have been changed since the last update.
        """
        step()

    def finish_param_sync(self) -> None:
        """Finish the parameter all-gather over DP ranks, which otherwise happens in the next forward pass."""

    def state_tensors(self) -> Iterator[torch.Tensor]:
        """Return an iterator over the moments and master weights that can be offloaded; this optimizer has none.

        A subclass yields only tensors that have their own storage.
        """
        return iter(())

    def masters(self) -> Iterator[Master]:
        """Return an iterator over the float32 master weights that the optimizer keeps itself."""
        return iter(())

    def dither(self, seed: int) -> None:
        """Add noise below bf16's precision to the optimizer's master weights, so that they round stochastically."""
        for master in self.masters():
            dither_(master.values, master.parameter, seed, master.start)

    def complete(self, offload: OptimizerOffload, streams_state: bool) -> None:
        """Finish setting up a new optimizer; this base class only rejects `streams_state`.

        `streams_state` asks to keep the optimizer state on the host and to move it through the GPU in each step.

        Raises:
            ValueError: with `streams_state`, which needs a distributed optimizer.
        """
        if streams_state:
            raise ValueError(
                "model.rs.training.stream_adam_states=True needs a distributed optimizer as model.optim.name, not "
                f"{type(self.optimizer).__name__}"
            )

    def release(self) -> None:
        """Detach the optimizer from the model, which keeps its weights and gradients."""
