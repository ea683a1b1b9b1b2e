"""Routes torch's own optimizers and its `clip_grad_norm_` through the `Learner` of the model that they work on."""

import functools
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

import torch
from megatron.core import parallel_state
from torch.nn import Parameter
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from nemo_aligner.compat.torch.gradient_norm import take_over_clipping_norm
from nemo_aligner.optim import reduction
from nemo_aligner.optim.plain import PlainOptimizer


class GradientOwner(Protocol):
    """The part of `Learner` that the hooks use."""

    kind: PlainOptimizer

    @property
    def has_whole_gradient(self) -> bool: ...

    def gradients(self) -> list[torch.Tensor]: ...

    def gradient_norm(self) -> torch.Tensor: ...

    def begin_script_step(self, optimizer: torch.optim.Optimizer, parameters: Sequence[Parameter]) -> bool: ...

    def end_script_step(self) -> None: ...


# The ids of each owner's parameters. The owner that began the most recent backward pass comes last.
_parameter_ids: weakref.WeakKeyDictionary[GradientOwner, set[int]] = weakref.WeakKeyDictionary()
# The owners that are waiting for the end of an optimizer's step.
_waiting: weakref.WeakKeyDictionary[torch.optim.Optimizer, list[GradientOwner]] = weakref.WeakKeyDictionary()


def watch(owner: GradientOwner, parameters: Iterable[Parameter]) -> None:
    """Route each later optimizer step and gradient clipping of these parameters through `owner`."""
    _install()
    _parameter_ids.pop(owner, None)
    _parameter_ids[owner] = {id(parameter) for parameter in parameters}


def zero_other_gradients(optimizer: torch.optim.Optimizer, set_to_none: bool) -> None:
    """Reset the gradients of all `Parameter`s in the optimizer, such as those of a script's `add_param_group`."""
    for parameter in parameters_of(optimizer):
        if isinstance(parameter, Parameter) and parameter.grad is not None:
            parameter.grad = None if set_to_none else parameter.grad.zero_()


def check_suits_layout(optimizer: torch.optim.Optimizer, parameters: Sequence[Parameter]) -> None:
    """Raise RuntimeError for one of torch's optimizers that would take a rank's shard for a whole matrix or model."""
    has_shards = parallel_state.get_tensor_model_parallel_world_size() > 1
    splits_matrices = has_shards and any(getattr(each, "tensor_model_parallel", False) for each in parameters)
    splits_model = reduction.ranks_of_one_model().size() > 1
    needs_matrices = isinstance(optimizer, torch.optim.Muon | torch.optim.Adafactor)
    if (needs_matrices and splits_matrices) or (isinstance(optimizer, torch.optim.LBFGS) and splits_model):
        raise RuntimeError(
            f"{type(optimizer).__name__} would see only this rank's part of the weights; use data parallelism alone, "
            "or an optimizer that updates each number by itself, such as AdamW"
        )


@functools.cache
def _install() -> None:
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)
    take_over_clipping_norm(_clipping_norm)


def parameters_of(optimizer: torch.optim.Optimizer) -> list[Parameter]:
    return [tensor for group in optimizer.param_groups for tensor in group["params"]]


def _before_step(optimizer: torch.optim.Optimizer, args: tuple, kwargs: dict[str, Any]) -> tuple[tuple, dict] | None:
    _after_step(optimizer)  # its last step may have raised
    closure: Callable | None = kwargs.get("closure", args[1] if len(args) > 1 else None)
    if closure is None:
        _begin_step(optimizer)
        return None

    def watched_closure() -> Any:
        _after_step(optimizer)  # an optimizer such as LBFGS has changed the weights since its last call
        loss = closure()
        _begin_step(optimizer)
        return loss

    return args[:1], {**kwargs, "closure": watched_closure}


def _begin_step(optimizer: torch.optim.Optimizer) -> None:
    tensors = parameters_of(optimizer)
    for owner, ids in list(_parameter_ids.items()):
        parameters = [tensor for tensor in tensors if id(tensor) in ids]
        if not parameters:
            continue
        _waiting.setdefault(optimizer, []).append(owner)
        if not owner.begin_script_step(optimizer, parameters):
            for tensor in parameters_of(optimizer):
                tensor.grad = None


def _after_step(optimizer: torch.optim.Optimizer, *arguments: object) -> None:
    for owner in _waiting.pop(optimizer, ()):
        owner.end_script_step()


def _clipping_norm(gradients: Sequence[torch.Tensor], norm_type: float) -> torch.Tensor | None:
    """Return the norm over all ranks if the gradients are a rank's part of a model's; None if torch's own is right.

    Raises:
        RuntimeError: for any other selection from such a part, and for another norm than the 2-norm.
    """
    given = {id(gradient) for gradient in gradients}
    owners = list(_parameter_ids)
    for owner in owners if given else owners[-1:]:  # a rank may have no gradient, as on a frozen pipeline stage
        own = {id(gradient) for gradient in owner.gradients()}
        if (given.isdisjoint(own) and given != own) or owner.has_whole_gradient:
            continue
        if given != own or norm_type != 2 or not owner.kind.shows_gradients:
            raise RuntimeError(
                "clip_grad_norm_ sees only this rank's part of the model's gradient, and can complete only the 2-norm "
                "of all of model.parameters(); call nemo_aligner.utils.train_utils.clip_gradients(model, max_norm)"
            )
        return owner.gradient_norm()
    return None
