"""Builds the policy's optimizer with NeMo, for a run or for a script, and gives it to the policy's `Learner`."""

import contextlib
import functools
import importlib.util
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from megatron.core.distributed import DistributedDataParallel
from megatron.core.optimizer import OptimizerConfig
from nemo.collections.nlp.models.language_modeling.megatron_gpt_model import MegatronGPTModel
from nemo.core.optim.lr_scheduler import prepare_lr_scheduler
from omegaconf import DictConfig, OmegaConf, open_dict
from torch.nn import Parameter
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset

from nemo_aligner.common.device import on_cpu
from nemo_aligner.common.log import log, warn_once
from nemo_aligner.common.precision import is_bf16
from nemo_aligner.common.settings import check_needs, value_at
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.operations import operation
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.models.nlp.gpt.reference import ReferenceWeights
from nemo_aligner.models.settings import DISTRIBUTED_OPTIMIZER_KEYS, ModelSettings
from nemo_aligner.optim import reduction, script_optimizer
from nemo_aligner.optim.gradients import kind_for
from nemo_aligner.optim.mcore import lending_gradient_buffers
from nemo_aligner.optim.plain import PlainOptimizer
from nemo_aligner.optim.settings import APEX, check_rounding, kind_of

_ADAMW_DEFAULTS = {"weight_decay": 0.01, "betas": (0.9, 0.999), "eps": 1e-8}  # NeMo has none for Megatron's optimizer


def configure_optimizers(policy: Policy) -> Any:
    """Build the optimizer of a run, whose checkpoints NeMo can write, and return it as Lightning expects.

    Before `init_using_ptl`, return `get_optimizer()`.
    """
    if not _is_in_a_run(policy):
        return get_optimizer(policy)
    with operation(policy, changes_or_saves=True):
        _prepare(policy)
        optimizers = _build_with_nemo(policy)
    policy.learner.hand_out(policy._optimizer)
    return optimizers


def get_optimizer(policy: Policy) -> torch.optim.Optimizer:
    """Return the optimizer that `cfg.optim` describes, which the first call builds. Collective. `learn` uses it too.

    In bf16 it has float32 master weights, and the state of a distributed one is offloaded during inference. If
    `optim.sched` has `max_steps`, each step advances that schedule; otherwise attach any torch scheduler.

    Raises:
        ConfigError: if it needs Apex, or if the config's LoRA adapters have not been added.
    """
    learner = policy.learner
    if learner.optimizer is not None:
        return learner.optimizer
    name = policy.cfg.optim.name
    has_apex = importlib.util.find_spec(APEX) is not None
    need = "Apex; use mcore_distributed_optim or adamw"
    check_needs((f"model.optim.name={name}", kind_of(name).needs_apex, need, has_apex))
    with operation(policy, changes_or_saves=True), _outside_lightning(policy):
        _prepare(policy)
        if policy.use_mcore_dist_optim:
            _hand_out_sharded_adam(policy)
        elif policy.with_distributed_adam:
            learner.hand_out(_build_with_nemo(policy))
        else:
            _hand_out_torch_optimizer(policy)
    optimizer = learner.optimizer
    learner.schedule = _scheduler_of_config(policy.cfg, optimizer)
    if learner.schedule is not None:
        script_optimizer.follow_schedule(optimizer, learner.schedule)
    script_optimizer.complete_state_dict(learner, optimizer, learner.schedule)
    policy.fixed_settings["optim"] = value_at(policy.cfg, "optim")
    return optimizer


def _prepare(policy: Policy) -> None:
    policy.sampler.leave()  # NeMo reads settings that inference switches off
    if policy.learner.optimizer is not None:
        policy.learner.drop_optimizer()
    if policy.cfg.rs.get("rounding") == "stochastic":
        check_rounding("stochastic", policy.cfg.precision, policy.megatron_amp_O2)
    # At this point the LoRA adapters exist, and no checkpoint has replaced the initial weights yet.
    if OmegaConf.select(policy.cfg, "rs.selection.kl_penalty") and policy.reference_weights is None:
        chunks = policy.get_model_module_list()
        policy.reference_weights = ReferenceWeights(parameter for chunk in chunks for parameter in chunk.parameters())


def dither_seed(cfg: DictConfig) -> int | None:
    """Return the seed with which master weights round stochastically, or None if the config asks for nearest."""
    is_stochastic = cfg.rs.get("rounding") == "stochastic" and is_bf16(cfg.precision)
    return ModelSettings.view(cfg).seed if is_stochastic else None


def _build_with_nemo(policy: Policy) -> Any:
    learner = policy.learner
    # NeMo's asynchronous all-reduce waits only for CUDA, and would mix the gradients of different experts.
    if on_cpu() or reduction.has_parallel_experts():
        with open_dict(policy.cfg):
            policy.cfg.async_grad_allreduce = False
    with contextlib.ExitStack() as stack:
        held = []
        if policy.use_mcore_dist_optim:
            policy.setup_mcore_distributed_parallel()
            held = [parameter for chunk in policy.model for parameter in chunk.params_with_grad]
            # The loss of packs is ours; another may use a weight directly, and fusion would drop that gradient.
            if policy.megatron_amp_O2 and not (policy.use_peft or on_cpu()) and policy.trains_on_packs:
                learner.wants_fusion = True
            if learner.streams_state:
                stack.enter_context(lending_gradient_buffers(policy.model))
        with _requiring_gradients(held):
            optimizers = MegatronGPTModel.configure_optimizers(policy)
        learner.use(kind_for(policy, policy._optimizer))
    if learner.placement.copies.num_bytes_away:  # the state was created on the host
        learner.offload()
    if learner.can_offload:
        learner.placement.copies.pin_in_background()
    return optimizers


def _hand_out_torch_optimizer(policy: Policy) -> None:
    if policy.megatron_amp_O2 and not is_bf16(policy.cfg.precision):
        raise ConfigError(f"model.precision={policy.cfg.precision} cannot be trained; use bf16 or 32")
    drop_distributed_optimizer_keys(policy.cfg.optim)
    optimizer, _ = policy.setup_optimization()
    if policy.use_peft:  # frozen ones too, so that its state dict does not depend on when they were frozen
        optimizer.param_groups[0]["params"] = _adapter_weights(policy)
    policy.learner.use(PlainOptimizer(policy, optimizer))
    policy.learner.hand_out(optimizer, grow=functools.partial(script_optimizer.grow_plain, policy.learner))


def _hand_out_sharded_adam(policy: Policy) -> None:
    learner = policy.learner

    def rebuild(parameters: list[Parameter]) -> None:
        learner.kind.release()
        with torch.inference_mode(False), _outside_lightning(policy):
            with _requiring_gradients(parameters):
                policy.setup_mcore_distributed_parallel()
            _build_with_nemo(policy)

    _build_with_nemo(policy)
    settings = _ADAMW_DEFAULTS | value_at(policy.cfg, "optim")
    optimizer = script_optimizer.ShardedAdam(learner, settings | {"betas": tuple(settings["betas"])}, rebuild)
    learner.hand_out(optimizer, grow=optimizer.grow)


@contextlib.contextmanager
def _outside_lightning(policy: Policy) -> Iterator[None]:
    """Let NeMo build an optimizer, without `optim.sched`, whose length it would seek in Lightning's data loader."""
    with open_dict(policy.cfg):
        schedule = policy.cfg.optim.pop("sched", None)
    policy.is_building_optimizer = True
    try:
        yield
    finally:
        policy.is_building_optimizer = False
        if schedule is not None:
            with open_dict(policy.cfg):
                policy.cfg.optim.sched = schedule


def _scheduler_of_config(cfg: DictConfig, optimizer: torch.optim.Optimizer) -> LRScheduler | None:
    schedule = value_at(cfg, "optim.sched") or {}
    if schedule.get("max_steps") is not None:
        return prepare_lr_scheduler(optimizer, schedule)["scheduler"]
    has_warm_up = schedule.get("warmup_steps") or schedule.get("warmup_ratio")
    if schedule and (has_warm_up or schedule.get("min_lr") != cfg.optim.get("lr")):
        warn_once("model.optim.sched has no max_steps, so the learning rate is constant; set it to follow the schedule")
    return None


@contextlib.contextmanager
def _requiring_gradients(parameters: Iterable[Parameter]) -> Iterator[None]:
    """Unfreeze these parameters within the block, so that Megatron's optimizer holds them."""
    frozen = [parameter for parameter in parameters if not parameter.requires_grad]
    for parameter in frozen:
        parameter.requires_grad_(True)
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


def drop_distributed_optimizer_keys(optim_cfg: DictConfig) -> None:
    """Drop keys of distributed optimizers, so that changing `optim.name` is enough to switch to a plain one."""
    dropped = [key for key in DISTRIBUTED_OPTIMIZER_KEYS if key in optim_cfg]
    if dropped:
        log.info(f"model.optim.name={optim_cfg.name} does not use {', '.join(dropped)}")
    with open_dict(optim_cfg):
        for key in dropped:
            optim_cfg.pop(key)


def set_training_data(policy: MegatronGPTModel, dataloader: DataLoader | None, dataset: Dataset) -> None:
    """Give NeMo the data from which it derives the length of a learning-rate schedule."""
    policy._train_dl = dataloader
    policy._train_ds = dataset


def _is_in_a_run(policy: Policy) -> bool:
    return hasattr(policy, "_train_ds")


# The hooks that NeMo calls while it builds an optimizer


def setup_mcore_distributed_parallel(policy: Policy) -> None:
    """Give the model chunks the gradient buffers of Megatron's distributed optimizer, unless they have them."""
    if isinstance(policy.model[0], DistributedDataParallel):
        return
    with open_dict(policy.cfg):  # NeMo has two names for this option
        policy.cfg.optim.setdefault("overlap_param_gather", policy.cfg.optim.get("overlap_param_sync", False))
    with _requiring_gradients(_stand_ins(policy)):
        MegatronGPTModel.setup_mcore_distributed_parallel(policy)


def _stand_ins(policy: Policy) -> list[Parameter]:
    """Return a small matrix and a vector of a stage that is all frozen, as Megatron cannot build an empty optimizer."""
    parameters = [parameter for chunk in policy.get_model_module_list() for parameter in chunk.parameters()]
    if any(parameter.requires_grad for parameter in parameters):
        return []
    if adapters := _adapter_weights(policy):
        return [min(adapters, key=torch.numel)]
    matrices = [parameter for parameter in parameters if parameter.ndim > 1]
    vectors = [parameter for parameter in parameters if parameter.ndim == 1]
    return [min(group, key=torch.numel) for group in (matrices, vectors) if group]


def setup_optimization(policy: Policy, *args: Any, **kwargs: Any) -> Any:
    if not (_is_in_a_run(policy) or policy.is_building_optimizer):
        raise NotImplementedError("setup_optimization alone builds only a part of the optimizer; call get_optimizer()")
    return MegatronGPTModel.setup_optimization(policy, *args, **kwargs)


def setup_megatron_optimization(policy: Policy, optim_config: dict[str, Any]) -> OptimizerConfig:
    settings = MegatronGPTModel.setup_megatron_optimization(policy, _ADAMW_DEFAULTS | optim_config)
    settings.clip_grad = 0.0  # the learner clips the gradients, as for all other optimizers
    settings.adam_eps = optim_config.get("eps", settings.adam_eps)
    return settings


def setup_optimizer_param_groups(policy: Policy) -> None:
    """Choose the optimizer's groups. Parallel experts join the other matrices, so that a run resumes in any layout."""
    if policy.use_peft:  # NeMo would unfreeze all adapters, and freeze everything else
        policy._optimizer_param_groups = ({"params": [x for x in _adapter_weights(policy) if x.requires_grad]},)
        return
    MegatronGPTModel.setup_optimizer_param_groups(policy)
    first, *others = policy._optimizer_param_groups
    first["params"] += [parameter for group in others if group.get("is_expert") for parameter in group["params"]]
    policy._optimizer_param_groups = (first, *(group for group in others if not group.get("is_expert")))


def _adapter_weights(policy: Policy) -> list[Parameter]:
    pairs = (pair for chunk in policy.get_model_module_list() for pair in chunk.named_parameters())
    return [parameter for name, parameter in pairs if ".adapter_layer." in name]
