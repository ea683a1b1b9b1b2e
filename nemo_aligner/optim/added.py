"""Trains the parameters that a subclass has added to the model. Every rank has a whole copy of them."""

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from megatron.core import parallel_state
from torch.nn import Parameter

from nemo_aligner.common.log import note_once
from nemo_aligner.compat.torch.live_optimizers import live_optimizers
from nemo_aligner.distributed.collectives import of_all_replicas
from nemo_aligner.errors import ConfigError
from nemo_aligner.optim import reduction
from nemo_aligner.optim.plain import TrainedModel
from nemo_aligner.optim.torch_hooks import parameters_of


def added_modules(model: TrainedModel) -> dict[str, torch.nn.Module]:
    """Return the model's children by name, except for Megatron models, such as its own chunks or another policy."""
    return {name: child for name, child in model.named_children() if not _is_of_megatron(child)}


def _is_of_megatron(module: torch.nn.Module) -> bool:
    return any(hasattr(parameter, "tensor_model_parallel") for parameter in module.parameters())


class AddedParameters:
    """Reduces their gradients, and updates them as the model's optimizer would, with a state of its own.

    The optimizers of Megatron and their checkpoints have room only for the parameters of the model chunks.
    """

    def __init__(self, model: TrainedModel):
        self._model = model
        self._live_optimizers = live_optimizers()
        self._states: dict[str, dict[str, Any]] = {}

    def by_name(self) -> dict[str, Parameter]:
        parameters = dict(self._model.named_parameters(recurse=False))
        for name, module in added_modules(self._model).items():
            parameters |= dict(module.named_parameters(name))
        return parameters

    def check_is_on_all_ranks(self) -> None:
        """Raise ConfigError on all ranks if one of them lacks a parameter. Collective."""
        if not torch.distributed.is_initialized() or torch.distributed.get_world_size() == 1:
            return
        names = [set(self.by_name())] * torch.distributed.get_world_size()
        torch.distributed.all_gather_object(names, names[0])
        if partial := sorted(set.union(*names) - set.intersection(*names)):
            raise ConfigError(
                f"only some ranks have the parameter {partial[0]}; create it on every rank, even if only one pipeline "
                "stage uses it"
            )

    def check_none_is_missing(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise ConfigError if the optimizer has other parameters, whose gradients differ between the replicas."""
        added = set(self.by_name().values())
        outside = [x for x in parameters_of(optimizer) if x not in added and not hasattr(x, "tensor_model_parallel")]
        if not outside or not reduction.has_replicas():
            return
        sizes = [None if parameter.grad is None else parameter.grad.abs().sum().item() for parameter in outside]
        if len(set(map(repr, of_all_replicas(sizes)))) > 1:
            raise ConfigError(
                "the optimizer has a parameter outside the model, whose gradient differs between the replicas; make it "
                "an attribute of the policy, as in policy.log_z = log_z, so that the library averages it"
            )

    def _trained(self) -> list[Parameter]:
        return [parameter for parameter in self.by_name().values() if parameter.requires_grad]

    def gradients(self) -> list[torch.Tensor]:
        return [parameter.grad for parameter in self.by_name().values() if parameter.grad is not None]

    def begin_backward(self) -> None:
        """Scale the gradients so that `reduce` reproduces them."""
        for parameter in self._trained():
            if parameter.grad is not None:
                parameter.grad.div_(parallel_state.get_pipeline_model_parallel_world_size())

    def reduce(self) -> None:
        reduction.reduce_added_(self._trained())

    def optimizers(self, optimizer_class: type, groups: list[dict[str, Any]]) -> Iterator[torch.optim.Optimizer]:
        """Yield an optimizer for each parameter that a script has not put into one, with the settings of `groups`."""
        for name, parameter in self.by_name().items():
            if parameter.grad is None:
                continue
            if self._is_in_an_optimizer(parameter):
                note_once(f"the script has put {name} into an optimizer; while that exists, nothing else trains it")
                continue
            optimizer = optimizer_class([parameter], lr=groups[0]["lr"])
            self._live_optimizers.discard(optimizer)
            (group,) = optimizer.param_groups
            group.update({key: groups[0][key] for key in optimizer.defaults if key in groups[0]})
            if "weight_decay" in group:
                group["weight_decay"] = max(each["weight_decay"] for each in groups) if parameter.ndim > 1 else 0.0
            optimizer.state[parameter] = self._states.setdefault(name, {})
            yield optimizer

    def without_optimizer(self) -> list[Parameter]:
        """Return the parameters that no script has put into an optimizer."""
        return [parameter for parameter in self.by_name().values() if not self._is_in_an_optimizer(parameter)]

    def _is_in_an_optimizer(self, parameter: Parameter) -> bool:
        return any(each is parameter for optimizer in self._live_optimizers for each in parameters_of(optimizer))

    def state_dict(self) -> dict[str, dict[str, Any]]:
        """Return host copies of the optimizer state, by parameter name."""
        return {name: _copied(state, torch.device("cpu")) for name, state in self._states.items()}

    def load_state_dict(self, states: Mapping[str, Mapping[str, Any]]) -> None:
        parameters = self.by_name()
        self._states = {name: _copied(states[name], parameters[name].device) for name in states if name in parameters}


def _copied(state: Mapping[str, Any], device: torch.device) -> dict[str, Any]:
    copies = dict(state)
    for key, value in state.items():
        if isinstance(value, torch.Tensor):
            copies[key] = value.clone() if key == "step" else value.to(device, copy=True)
    return copies
