"""The optimizer that a script gets from the model: a torch optimizer whose state dict is complete."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch.nn import Parameter
from torch.optim.lr_scheduler import LRScheduler

from nemo_aligner.distributed.layout import model_parallel_place, place_in_words
from nemo_aligner.errors import ConfigError
from nemo_aligner.optim.learner import Learner
from nemo_aligner.optim.mcore import McoreOptimizer
from nemo_aligner.optim.torch_hooks import parameters_of

_SETTINGS = ("lr", "betas", "eps", "weight_decay")


class ShardedAdam(torch.optim.Optimizer):
    """Megatron's distributed Adam as a torch optimizer, with one group for matrices and one for biases and norms.

    Megatron's optimizer lays out its buffers and groups by the parameters that it trains. This one stays the same while
    that is rebuilt for further parameters, and so do the schedulers and hooks that a script has attached.

    Args:
        rebuild: replaces the learner's optimizer by one that holds these parameters.
    """

    def __init__(self, learner: Learner, settings: Mapping[str, Any], rebuild: Callable[[list[Parameter]], None]):
        self._learner = learner
        self._rebuild = rebuild
        parameters = learner.kind.parameters
        groups = [
            {"params": [each for each in parameters if each.ndim > 1]},
            {"params": [each for each in parameters if each.ndim <= 1], "weight_decay": 0.0},
        ]
        super().__init__(groups, {key: settings[key] for key in _SETTINGS})

    @property
    def _kind(self) -> McoreOptimizer:
        assert isinstance(self._learner.kind, McoreOptimizer)
        return self._learner.kind

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        if len(self.param_groups) == 2:
            raise ConfigError(
                "mcore_distributed_optim takes no further parameter group; give those parameters a torch optimizer of "
                "their own, or set model.optim.name=adamw"
            )
        super().add_param_group(param_group)

    def grow(self, parameters: Sequence[Parameter]) -> None:
        """Train these parameters too. Collective over the replicas."""
        state = self._kind.state_by_name()
        self._rebuild([*self._kind.held, *parameters])
        self._kind.load_state_by_name(state)

    def step(self, closure: None = None) -> None:
        matrices, vectors = self.param_groups
        for distributed in self._kind.optimizer.distributed_optimizers:
            for group in distributed.optimizer.param_groups:
                settings = matrices if group["wd_mult"] else vectors
                group.update({key: settings[key] for key in _SETTINGS})
        self._kind.optimizer.step()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's shard of the state, by parameter name and on the host."""
        groups = [{key: value for key, value in group.items() if key != "params"} for group in self.param_groups]
        return {"rank": _rank_in_words(), "param_groups": groups, **self._kind.state_by_name()}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Load a result of `state_dict`. Raises ValueError if it is another rank's."""
        if state_dict["rank"] != _rank_in_words():
            raise ValueError(
                f"this optimizer state is that of {state_dict['rank']}, not of {_rank_in_words()}; "
                "mcore_distributed_optim shards its state, so each rank must save and load its own"
            )
        if "shards" in state_dict:
            self._load_by_position(state_dict)
            return
        parameters = dict(self._kind.model.named_parameters())
        held = set(self._kind.held)
        if missing := [parameters[name] for name in state_dict["held"] if parameters[name] not in held]:
            self._rebuild([*self._kind.held, *missing])
        self._kind.load_state_by_name(state_dict)
        for group, settings in zip(self.param_groups, state_dict["param_groups"], strict=True):
            group.update(settings)

    def _load_by_position(self, state_dict: Mapping[str, Any]) -> None:
        """Load a state dict as version 0.15.0 wrote it, with the groups of Megatron's optimizer."""
        self._kind.load_state_by_position(state_dict)
        matrices, vectors = self.param_groups
        for distributed in self._kind.optimizer.distributed_optimizers:
            for saved in distributed.optimizer.param_groups:
                group = matrices if saved["wd_mult"] else vectors
                group.update({key: saved[key] for key in (*_SETTINGS, "initial_lr") if key in saved})


def _rank_in_words() -> str:
    return f"rank {torch.distributed.get_rank()} of {torch.distributed.get_world_size()}"


def grow_plain(learner: Learner, parameters: Sequence[Parameter]) -> None:
    """Have the learner's torch optimizer train these parameters too. It has them already, unless they are new."""
    groups = learner.kind.optimizer.param_groups
    known = {parameter for group in groups for parameter in group["params"]}
    groups[0]["params"] += [parameter for parameter in parameters if parameter not in known]
    learner.kind.held += parameters


def follow_schedule(optimizer: torch.optim.Optimizer, scheduler: LRScheduler) -> None:
    """Advance the scheduler of `optim.sched` with each step. A step raises ConfigError if a script sets the rate."""

    def check(*arguments: object) -> None:
        if [group["lr"] for group in optimizer.param_groups] != scheduler.get_last_lr():
            raise ConfigError(
                "model.optim.sched sets this optimizer's learning rate in each step, but the script has changed it "
                "too; to set it yourself, load the model without optim.sched"
            )

    optimizer.register_step_pre_hook(check)
    optimizer.register_step_post_hook(lambda *arguments: scheduler.step())


def complete_state_dict(learner: Learner, optimizer: torch.optim.Optimizer, scheduler: LRScheduler | None) -> None:
    """Add what the learner keeps for the optimizer to its state dict: master weights, and added parameters' state.

    The position of `scheduler` is added too, and the rank's place in the model, which loading checks.
    """
    own_state_dict = optimizer.state_dict
    load_own_state_dict = optimizer.load_state_dict

    def state_dict(*args: Any, **kwargs: Any) -> dict[str, Any]:
        learner.settle_weights()
        with learner.placement.copies.on_host():
            state = own_state_dict(*args, **kwargs)
        state["model_parallel_place"] = model_parallel_place()
        state["added_parameters"] = learner.added.state_dict()
        if not learner.kind.has_masters:
            masters = learner.masters.values
            state["master_weights"] = {i: masters[x] for i, x in enumerate(parameters_of(optimizer)) if x in masters}
        if scheduler is not None:
            state["schedule"] = scheduler.state_dict()
        return state

    def load_state_dict(state: Mapping[str, Any]) -> None:
        place = state.get("model_parallel_place", model_parallel_place())
        if place != model_parallel_place():
            raise ValueError(
                f"this optimizer state is that of {place_in_words(place)}, not of "
                f"{place_in_words(model_parallel_place())}; each rank must save and load its own"
            )
        learner.settle_weights()
        if learner.kind.has_masters:
            load_own_state_dict(state)
        else:
            _load_with_masters(learner, optimizer, load_own_state_dict, _in_torch_format(optimizer, state))
        learner.added.load_state_dict(state.get("added_parameters", {}))
        if scheduler is not None:
            scheduler.load_state_dict(state.get("schedule", {}))
            for group, rate in zip(optimizer.param_groups, scheduler.get_last_lr(), strict=True):
                group["lr"] = rate

    optimizer.state_dict = state_dict
    optimizer.load_state_dict = load_state_dict


def _load_with_masters(
    learner: Learner, optimizer: torch.optim.Optimizer, load: Callable[[Mapping], None], state: Mapping[str, Any]
) -> None:
    """Load the state while the optimizer holds master weights, since torch would cast it to the parameters' bf16."""
    parameters = parameters_of(optimizer)
    saved = {parameters[position]: values for position, values in state.get("master_weights", {}).items()}
    for parameter in parameters:
        learner.masters.values.pop(parameter, None)
    learner.masters.lend(optimizer, saved, learner.dither_seed)
    try:
        load(state)
    finally:
        learner.masters.take_back(updates_weights=False)
    for parameter, values in saved.items():
        learner.masters.values[parameter] = values.to(parameter.device, copy=True)


def _in_torch_format(optimizer: torch.optim.Optimizer, state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert a state dict of version 0.15.0, and return any other as it is.

    That version left frozen LoRA weights out, and in bf16 it wrapped torch's state dict and the master weights.
    """
    if "model_parallel_place" in state:
        return state
    inner = state.get("optimizer", state)
    parameters = parameters_of(optimizer)
    trained = [position for position, parameter in enumerate(parameters) if parameter.requires_grad]
    converted = dict(inner)
    if [len(group["params"]) for group in inner["param_groups"]] == [len(trained)]:
        converted["state"] = {trained[position]: values for position, values in inner["state"].items()}
        converted["param_groups"] = [{**inner["param_groups"][0], "params": list(range(len(parameters)))}]
    if "fp32_from_fp16_params" in state:
        masters = [values for group in state["fp32_from_fp16_params"] for values in group]
        converted["master_weights"] = dict(zip(trained, masters, strict=True))
    return converted
