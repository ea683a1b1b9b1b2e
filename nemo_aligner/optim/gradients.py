"""The parts of a training step around Megatron's forward-backward schedule.

Every function takes the Lightning model first. What differs between optimizers is in the class of each kind.
"""

import torch
from megatron.core.num_microbatches_calculator import reconfigure_num_microbatches_calculator

from nemo_aligner.optim.apex import ApexOptimizer
from nemo_aligner.optim.mcore import McoreOptimizer
from nemo_aligner.optim.plain import PlainOptimizer, SyncFuncs


def optimizer_of(ptl_model) -> PlainOptimizer:
    """The model's optimizer, by its kind."""
    if not ptl_model.with_distributed_adam:
        return PlainOptimizer(ptl_model)
    return McoreOptimizer(ptl_model) if ptl_model.use_mcore_dist_optim else ApexOptimizer(ptl_model)


def set_sync_funcs(ptl_model, forward_only: bool) -> None:
    """Set the hooks with which the pipeline schedule delays, starts and finishes the optimizer's communication."""
    funcs = SyncFuncs() if forward_only else optimizer_of(ptl_model).sync_funcs()
    for module in ptl_model.get_model_module_list():
        module.config.no_sync_func = funcs.no_sync
        module.config.grad_sync_func = funcs.grad_sync
        module.config.param_sync_func = funcs.param_sync
        module.config.finalize_model_grads_func = funcs.finalize_grads


def prepare_for_training_step(ptl_model, zero_grad: bool = True) -> None:
    """Prepare the model and its gradient buffers for a forward-backward pass."""
    set_train(ptl_model)
    if ptl_model.initialize_ub:
        ptl_model.initialize_ub_func()
    if zero_grad:
        optimizer_of(ptl_model).optimizer.zero_grad()
    optimizer_of(ptl_model).prepare_for_backward()


def grad_reductions(ptl_model) -> None:
    """Finish reducing the gradients left by the schedule, so that each is reduced exactly once."""
    optimizer_of(ptl_model).reduce_gradients()


@torch.no_grad()
def clip_gradients(ptl_model, clip_val: float | None) -> float | None:
    """Scale the gradients so that their 2-norm over all model-parallel shards is at most `clip_val`.

    Returns:
        The norm before clipping, or None if `clip_val` is None or not positive.
    """
    return optimizer_of(ptl_model).clip_gradients(clip_val) if clip_val is not None and clip_val > 0 else None


def set_train(ptl_model) -> None:
    for module in (ptl_model, *_chunks(ptl_model)):
        module.train()


def set_eval(ptl_model) -> None:
    for module in (ptl_model, *_chunks(ptl_model)):
        module.eval()


def prepare_for_validation_step(ptl_model) -> None:
    if ptl_model.initialize_ub:
        ptl_model.initialize_ub_func()
    set_eval(ptl_model)


def finish_validation_step(ptl_model) -> None:
    set_train(ptl_model)


def _chunks(ptl_model) -> list[torch.nn.Module]:
    return ptl_model.model if isinstance(ptl_model.model, list) else [ptl_model.model]


def configure_batch_sizes(mbs: int, gbs: int, dp: int = 1) -> None:
    """Reconfigure Megatron's global micro-batch calculator."""
    reconfigure_num_microbatches_calculator(
        rank=torch.distributed.get_rank() if torch.distributed.is_initialized() else 0,
        rampup_batch_size=None,
        global_batch_size=gbs,
        micro_batch_size=mbs,
        data_parallel_size=dp,
    )
