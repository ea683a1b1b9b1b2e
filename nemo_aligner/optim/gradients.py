"""NeMo-Aligner's helpers for the parts of a training step. Each takes the Lightning model, and asks its learner."""

from typing import Protocol

import torch

from nemo_aligner.optim.apex import ApexOptimizer
from nemo_aligner.optim.buffered import MainParamsOptimizer
from nemo_aligner.optim.learner import Learner, install_sync_funcs
from nemo_aligner.optim.mcore import McoreOptimizer
from nemo_aligner.optim.plain import PlainOptimizer, SyncFuncs, TrainedModel


class LightningModel(TrainedModel, Protocol):
    """A NeMo GPT model. One that is not the library's policy gets its `learner` from the first helper that needs it."""

    learner: Learner
    with_distributed_adam: bool

    def optimizers(self, use_pl_optimizer: bool) -> torch.optim.Optimizer: ...

    def train(self, mode: bool = True) -> torch.nn.Module: ...

    def get_parameters_with_grad(self) -> list[torch.Tensor]: ...


def kind_for(model: LightningModel, optimizer: torch.optim.Optimizer) -> PlainOptimizer:
    """Return the object that handles the gradients of an optimizer from NeMo's `configure_optimizers`."""
    if hasattr(optimizer, "mcore_optimizer"):
        return McoreOptimizer(model, optimizer)
    if model.with_distributed_adam:
        return ApexOptimizer(model, optimizer)
    if model.megatron_amp_O2:
        return MainParamsOptimizer(model, optimizer)
    return PlainOptimizer(model, optimizer)


def learner_of(ptl_model: LightningModel) -> Learner:
    if not hasattr(ptl_model, "learner"):
        optimizer = ptl_model.optimizers(use_pl_optimizer=False)
        ptl_model.learner = Learner(ptl_model)
        ptl_model.learner.use(kind_for(ptl_model, optimizer))
        ptl_model.learner.hand_out(optimizer)
    return ptl_model.learner


def set_sync_funcs(ptl_model: LightningModel, forward_only: bool) -> None:
    """Prepare for a run of Megatron's pipeline schedule, with the hooks by which it drives the gradients' reduction."""
    if forward_only:
        install_sync_funcs(ptl_model.get_model_module_list(), SyncFuncs())
    else:
        learner_of(ptl_model).begin_backward()


def prepare_for_training_step(ptl_model: LightningModel, zero_grad: bool = True) -> None:
    """Leave inference and switch to training mode."""
    learner = learner_of(ptl_model)
    learner.open_if_closed()
    set_train(ptl_model)
    if zero_grad:
        learner.zero_grad()


def grad_reductions(ptl_model: LightningModel) -> None:
    """Reduce the gradients that the schedule has left, unless that is done. Collective."""
    learner_of(ptl_model).reduce()


def clip_gradients(ptl_model: LightningModel, clip_val: float | None) -> float | None:
    """Scale the gradients so that their 2-norm over all model-parallel shards is at most `clip_val`. Collective.

    Returns:
        The norm before clipping, or None if `clip_val` is None or not positive.
    """
    if clip_val is None or clip_val <= 0:
        return None
    if not isinstance(ptl_model, torch.nn.Module):  # a policy that only implements the trainer's interface
        return torch.nn.utils.clip_grad_norm_(ptl_model.get_parameters_with_grad(), clip_val).item()
    return learner_of(ptl_model).clip_gradients(clip_val)


def set_train(ptl_model: LightningModel) -> None:
    for module in (ptl_model, *_chunks(ptl_model)):
        module.train()


def set_eval(ptl_model: LightningModel) -> None:
    for module in (ptl_model, *_chunks(ptl_model)):
        module.train(False)


def prepare_for_validation_step(ptl_model: LightningModel) -> None:
    if ptl_model.initialize_ub:
        ptl_model.initialize_ub_func()
    set_eval(ptl_model)


def finish_validation_step(ptl_model: LightningModel) -> None:
    set_train(ptl_model)


def _chunks(ptl_model: LightningModel) -> list[torch.nn.Module]:
    return ptl_model.model if isinstance(ptl_model.model, list) else [ptl_model.model]
