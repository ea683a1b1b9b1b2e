"""Saves and loads the optimizers of a script's own loop, in any parallel layout."""

import gc
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch.nn import Parameter
from torch.optim import Optimizer

from nemo_aligner.checkpoint.loop_folder import storable
from nemo_aligner.checkpoint.parameter_states import ParameterStates
from nemo_aligner.compat.torch.live_optimizers import live_optimizers
from nemo_aligner.errors import ConfigError
from nemo_aligner.optim.learner import Learner
from nemo_aligner.optim.mcore import McoreOptimizer
from nemo_aligner.optim.script_optimizer import ShardedAdam
from nemo_aligner.optim.torch_hooks import parameters_of

_MEMBERS = ("params", "param_names")  # of a parameter group; all else is a setting


def check_nothing_is_left_out(learner: Learner, optimizers: Iterable[Optimizer], others: Iterable[object]) -> None:
    """Raise ConfigError if an optimizer or a scheduler trains the model, but is not among the given objects."""
    given = set(optimizers)
    if _optimizers_of_model(learner) - given:
        gc.collect()  # a script may have dropped it
    for optimizer in _optimizers_of_model(learner) - given:
        raise ConfigError(
            f"the script's {type(optimizer).__name__} trains the model, so a checkpoint needs it; give it to "
            "save_checkpoint and load_checkpoint, as in optimizer=optimizer"
        )
    scheduled = {getattr(other, "optimizer", None) for other in (*others, learner.schedule)}
    for optimizer in filter(_has_scheduler, given - scheduled):
        raise ConfigError(
            f"a scheduler sets the learning rate of the {type(optimizer).__name__}, so a checkpoint needs it; give it "
            "to save_checkpoint and load_checkpoint, as in scheduler=scheduler"
        )


def _optimizers_of_model(learner: Learner) -> set[Optimizer]:
    trained = {x for x in (*learner.kind.parameters, *learner.added.by_name().values()) if x.requires_grad}
    with_state = (optimizer for optimizer in live_optimizers() if optimizer.state or _has_scheduler(optimizer))
    return {optimizer for optimizer in with_state if not trained.isdisjoint(parameters_of(optimizer))}


def _has_scheduler(optimizer: Optimizer) -> bool:
    return hasattr(optimizer.step, "_wrapped_by_lr_sched")


def save_optimizer(learner: Learner, name: str, optimizer: Optimizer, states: ParameterStates) -> dict[str, Any]:
    """Add the optimizer's state of the model's parameters to `states`, and return all else, with other parameters.

    Raises:
        ConfigError: if its state cannot be stored.
    """
    if isinstance(optimizer, ShardedAdam):
        parameters = dict(_mcore(learner).model.named_parameters())
        for parameter_name, state in _mcore(learner).state_by_name()["state"].items():
            start = state.pop("start")
            states.add(name, parameters[parameter_name], state, start)
    else:
        for parameter in filter(optimizer.state.get, states.names):
            states.add(name, parameter, optimizer.state[parameter])
    groups = [{key: value for key, value in group.items() if key not in _MEMBERS} for group in optimizer.param_groups]
    outside = [(x.detach(), optimizer.state.get(x, {})) for x in _outside_parameters(learner, optimizer)]
    return storable({"class": type(optimizer).__name__, "groups": groups, "outside": outside}, f"the state of {name}")


def _outside_parameters(learner: Learner, optimizer: Optimizer) -> list[Parameter]:
    """Return the optimizer's parameters that are not in the model's layers. Each rank has all of them."""
    inside = set(learner.kind.parameters)
    outside = [parameter for parameter in parameters_of(optimizer) if parameter not in inside]
    if any(hasattr(parameter, "tensor_model_parallel") for parameter in outside):
        raise ConfigError("this optimizer also trains another policy; give each its own optimizer and checkpoint")
    return outside


def _mcore(learner: Learner) -> McoreOptimizer:
    assert isinstance(learner.kind, McoreOptimizer)
    return learner.kind


def check_same_optimizer(learner: Learner, name: str, optimizer: Optimizer, saved: Mapping[str, Any]) -> None:
    """Raise ConfigError unless `saved`, a result of `save_optimizer`, is of an optimizer like this one."""
    expected = saved["class"], len(saved["groups"]), len(saved["outside"])
    found = type(optimizer).__name__, len(optimizer.param_groups), len(_outside_parameters(learner, optimizer))
    if found != expected:
        words = "{} with {} parameter groups and {} parameters outside the model"
        raise ConfigError(
            f"the checkpoint's {name} is {words.format(*expected)}, not {words.format(*found)}; build the same one"
        )


def prepare_to_load(
    learner: Learner,
    name: str,
    optimizer: Optimizer,
    saved: Mapping[str, Any] | None,
    index: Mapping[str, Mapping[str, Any]],
    states: ParameterStates,
) -> Callable[[], None]:
    """Add the optimizer's tensors to `states`, and return the function to call once these are loaded.

    Args:
        saved: the result of `save_optimizer`; None resets the state.
        index: the stored state of each parameter, with dtypes in place of the tensors that `states` has.
    """
    stored = {parameter: index[key] for parameter, key in states.names.items() if key in index}
    prepare = _prepare_shards if isinstance(optimizer, ShardedAdam) else _prepare_whole
    load_state = prepare(learner, name, optimizer, stored, states)

    def finish() -> None:
        load_state()
        if saved is None:
            return
        for group, settings in zip(optimizer.param_groups, saved["groups"], strict=True):
            group.update(settings)
        for parameter, (values, state) in zip(_outside_parameters(learner, optimizer), saved["outside"], strict=True):
            parameter.detach().copy_(values)
            optimizer.state[parameter] = _placed(state, parameter, optimizer)

    return finish


def _prepare_shards(
    learner: Learner, name: str, optimizer: Any, stored: Mapping[Parameter, Mapping], states: ParameterStates
) -> Callable[[], None]:
    held = set(learner.kind.held)
    if missing := [parameter for parameter in stored if parameter not in held]:
        optimizer.grow(missing)
    parameters = dict(_mcore(learner).model.named_parameters())
    own = _mcore(learner).state_by_name()
    own["state"] = {key: state for key, state in own["state"].items() if parameters[key] in stored}
    for parameter_name, state in own["state"].items():
        parameter = parameters[parameter_name]
        for key, value in stored[parameter].items():
            if isinstance(value, torch.dtype):
                states.add_tensor(name, parameter, key, state[key], state["start"])
            else:
                state[key] = value
    return lambda: _mcore(learner).load_state_by_name(own)


def _prepare_whole(
    learner: Learner, name: str, optimizer: Any, stored: Mapping[Parameter, Mapping], states: ParameterStates
) -> Callable[[], None]:
    optimizer.state.clear()  # first, as the device may not hold two states
    for parameter, entries in stored.items():
        state = _placed(entries, parameter, optimizer)
        for key, value in entries.items():
            if isinstance(value, torch.dtype):
                state[key] = torch.zeros_like(parameter, dtype=value)
                states.add_tensor(name, parameter, key, state[key])
        optimizer.state[parameter] = state
    return lambda: None


def _placed(state: Mapping[str, Any], parameter: Parameter, optimizer: Optimizer) -> dict[str, Any]:
    """Return the state with its tensors on the parameter's device, except where torch counts steps on the host."""
    counts_on_host = not (optimizer.defaults.get("fused") or optimizer.defaults.get("capturable"))
    placed = dict(state)
    for key, value in state.items():
        if isinstance(value, torch.Tensor):
            placed[key] = value.to("cpu" if key == "step" and counts_on_host else parameter.device, copy=True)
    return placed
