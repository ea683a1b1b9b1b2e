"""Float32 master weights for bf16 parameters.

The parameters are the truth: a master weight only adds the bits that its parameter lacks. So before each update, any
master weight that no longer rounds to its parameter is reset, whatever has changed the parameter.
"""

import weakref
from collections.abc import Container, Sequence
from typing import NamedTuple

import torch
from torch.nn import Parameter

from nemo_aligner.common.rounding import dither_

_CHUNK = 1 << 24  # elements that are compared at a time, which bounds the temporary tensors


class Master(NamedTuple):
    """The float32 `values` that stand for the flattened `parameter` from the position `start` on."""

    parameter: Parameter
    start: int
    values: torch.Tensor

    @property
    def weights(self) -> torch.Tensor:
        """Return the flat view of the parameter that `values` stand for."""
        return self.parameter.detach().view(-1)[self.start : self.start + self.values.numel()]


@torch.no_grad()
def follow_edits_(masters: Sequence[Master], dither_seed: int | None) -> None:
    """Reset the master weights whose parameters have been changed since the last update.

    Args:
        dither_seed: with a seed, the new master weights round stochastically; see `dither_`.
    """
    if not masters:
        return
    are_edited = torch.stack([_is_edited(master) for master in masters]).tolist()
    for master, is_edited in zip(masters, are_edited, strict=True):
        if is_edited:
            values = master.values.view(-1)
            fresh = fresh_values(master, dither_seed)
            torch.where(values.to(master.parameter.dtype) == master.weights, values, fresh, out=values)


def fresh_values(master: Master, dither_seed: int | None) -> torch.Tensor:
    """Return the flat master weights with which training would start from the parameter's present values."""
    values = master.weights.float()
    if dither_seed is not None:
        dither_(values, master.parameter, dither_seed, master.start)
    return values


def _is_edited(master: Master) -> torch.Tensor:
    chunks = zip(master.values.view(-1).split(_CHUNK), master.weights.split(_CHUNK), strict=True)
    return torch.stack([(values.to(weights.dtype) != weights).any() for values, weights in chunks]).any()


class MasterWeights:
    """Lets any torch optimizer train bf16 parameters, by putting master weights in their place during its step.

    Between steps, the optimizer holds the parameters themselves, with a state in float32.
    """

    def __init__(self) -> None:
        self.values: dict[Parameter, torch.Tensor] = {}
        self._lent: dict[torch.Tensor, Parameter] = {}
        self._borrower: torch.optim.Optimizer | None = None
        self._with_hook: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()

    def lend(self, optimizer: torch.optim.Optimizer, parameters: Container[Parameter], dither_seed: int | None) -> None:
        """Replace the bf16 ones among `parameters` in the optimizer by their master weights, with their gradients."""
        self._borrower = optimizer
        self._take_back_before_hooks(optimizer)
        for group in optimizer.param_groups:
            for position, parameter in enumerate(group["params"]):
                if parameter.dtype != torch.bfloat16 or parameter not in parameters:
                    continue
                master = self._master_of(parameter, dither_seed)
                master.grad = None if parameter.grad is None else parameter.grad.float()
                self._lent[master] = parameter
                group["params"][position] = master
                if parameter in optimizer.state:
                    optimizer.state[master] = _in_float32(optimizer.state.pop(parameter))
        follow_edits_([Master(parameter, 0, master) for master, parameter in self._lent.items()], dither_seed)

    def _take_back_before_hooks(self, optimizer: torch.optim.Optimizer) -> None:
        """Have a script's hooks after the step see the new weights, and let their edits last."""
        if optimizer not in self._with_hook:
            self._with_hook.add(optimizer)
            handle = optimizer.register_step_post_hook(lambda *arguments: self.take_back())
            optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)

    @torch.no_grad()
    def take_back(self, updates_weights: bool = True) -> None:
        """Give the optimizer its parameters again, with the values of their master weights if `updates_weights`."""
        if self._borrower is None:
            return
        for group in self._borrower.param_groups:
            for position, master in enumerate(group["params"]):
                if master not in self._lent:
                    continue
                parameter = self._lent.pop(master)
                if updates_weights:
                    parameter.copy_(master)
                master.grad = None
                group["params"][position] = parameter
                if master in self._borrower.state:
                    self._borrower.state[parameter] = self._borrower.state.pop(master)
        self._borrower = None

    def _master_of(self, parameter: Parameter, dither_seed: int | None) -> torch.Tensor:
        if parameter not in self.values:
            self.values[parameter] = parameter.detach().float()
            if dither_seed is not None:
                dither_(self.values[parameter], parameter, dither_seed)
        return self.values[parameter]


def _in_float32(state: dict) -> dict:
    """Undo the cast of torch's `load_state_dict`, which gives a parameter's state the dtype of that parameter."""
    for key, value in state.items():
        if isinstance(value, torch.Tensor) and value.dtype == torch.bfloat16:
            state[key] = value.float()
    return state
