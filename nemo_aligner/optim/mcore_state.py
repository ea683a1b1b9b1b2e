"""The state of megatron-core's distributed optimizer: its shards, their update, and their saving and loading."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

import torch
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensor, ShardedTensorFactory
from megatron.core.optimizer.distrib_optimizer import DistributedOptimizer
from torch.nn import Parameter

from nemo_aligner.common.device import current_device
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.optim.masters import Master
from nemo_aligner.optim.offload import OptimizerOffload

_PART_SIZE = 1 << 26  # parameters; a larger tensor is a part of its own
_ONLY_SETTINGS = "only_settings"
MOMENTS = ("exp_avg", "exp_avg_sq")


class Shard(NamedTuple):
    """This rank's part of a flattened parameter, from the position `start` on.

    Attributes:
        group: the index of its parameter group.
        main: the tensor that Adam updates; a master weight in bf16, and a view of the parameter in float32.
    """

    group: int
    parameter: Parameter
    start: int
    main: torch.Tensor

    @property
    def master(self) -> Master | None:
        return None if self.parameter.dtype == torch.float32 else Master(self.parameter, self.start, self.main)


def shards_of(distributed: DistributedOptimizer) -> Iterator[Shard]:
    """Yield this rank's shards, those with master weights first."""
    for parameter_groups, main_groups in (
        (distributed.model_float16_groups, distributed.shard_fp32_from_float16_groups),
        (distributed.model_fp32_groups, distributed.shard_fp32_groups),
    ):
        for group, (parameters, mains) in enumerate(zip(parameter_groups, main_groups, strict=True)):
            for parameter, main in zip(parameters, mains, strict=True):
                start = distributed._get_model_param_range_map(parameter)["param"].start
                yield Shard(group, parameter, start, main)


def parts_of(distributed: DistributedOptimizer) -> Iterator[list[Shard]]:
    """Yield the shards in sets of a limited size, as Adam makes temporary tensors as large as all that it updates."""
    part: list[Shard] = []
    size = 0
    for shard in shards_of(distributed):
        if part and size + shard.main.numel() > _PART_SIZE:
            yield part
            part = []
            size = 0
        part.append(shard)
        size += shard.main.numel()
    if part:
        yield part


def create_moments(adam: torch.optim.Optimizer, part: list[Shard]) -> None:
    """Create Adam's moments, as zeros, for the parameter shards in `part`.

    The first step would create them, but a checkpoint may be written earlier, and offloading needs the state's size up
    front.
    """
    for shard in part:
        state = adam.state[shard.main]
        for key in MOMENTS:
            state[key] = shard.main.new_zeros(shard.main.shape)
        if isinstance(adam, torch.optim.Adam):  # torch counts steps per parameter, Apex per group
            state["step"] = torch.tensor(0.0)


def step_in_parts(
    distributed: DistributedOptimizer, offload: OptimizerOffload, before_part: Callable[[list[Shard]], None]
) -> None:
    """Patch the optimizer so that its step updates one part at a time, and only parameters that have a `grad`.

    If the optimizer state is offloaded to the host, each part's state is moved through the GPU for its update.

    Args:
        before_part: is called while the part's state is on the GPU.
    """
    adam = distributed.optimizer
    parts = list(parts_of(distributed))
    step_all = adam.step
    # Apex's and Transformer Engine's Adam count the steps of a group, torch's those of a parameter
    counts_by_group = not isinstance(adam, torch.optim.Adam)

    def step_part(part: list[Shard], num_steps: list[int]) -> None:
        updated = [shard for shard in part if shard.parameter.grad is not None]
        before_part(updated)
        groups = adam.param_groups
        all_params = [group["params"] for group in groups]
        try:
            for number, group in enumerate(groups):
                group["params"] = [shard.main for shard in updated if shard.group == number]
                if counts_by_group:
                    group["step"] = num_steps[number]
            step_all()
        finally:
            for group, params in zip(groups, all_params, strict=True):
                group["params"] = params
        for shard in updated:
            if shard.master is not None:
                shard.master.weights.copy_(shard.main)

    @torch.no_grad()
    def step() -> None:
        num_steps = [group.get("step", 0) for group in adam.param_groups]
        if offload.num_bytes_away == 0:
            for part in parts:
                step_part(part, num_steps)
        else:
            with closing(offload.passing_through({i: _state_of(adam, part) for i, part in enumerate(parts)})) as turns:
                for number in turns:
                    step_part(parts[number], num_steps)
        for group, before in zip(adam.param_groups, num_steps, strict=True) if counts_by_group else ():
            group["step"] = before + 1

    adam.step = step
    distributed._copy_main_params_to_model_params = lambda: None  # each part has done so


def _state_of(adam: torch.optim.Optimizer, part: list[Shard]) -> list[torch.Tensor]:
    moments = [adam.state[shard.main][key] for shard in part for key in MOMENTS]
    return [*moments, *(shard.main for shard in part if shard.master is not None)]


def state_by_name(distributed: DistributedOptimizer, names: Mapping[Parameter, str]) -> dict[str, dict[str, Any]]:
    """Return host copies of this rank's state of each parameter of which it has a shard."""
    adam = distributed.optimizer
    states = {}
    for shard in shards_of(distributed):
        if shard.parameter not in names:  # a script has replaced it
            continue
        tensors = {key: tensor.to("cpu", copy=True) for key, tensor in _tensors_of(adam, shard).items()}
        step = adam.state[shard.main].get("step", adam.param_groups[shard.group].get("step", 0))
        states[names[shard.parameter]] = {"start": shard.start, "step": int(step), **tensors}
    return states


@torch.no_grad()
def load_state_by_name(
    distributed: DistributedOptimizer,
    names: Mapping[Parameter, str],
    states: Mapping[str, Mapping[str, Any]],
    reshards: Sequence[Parameter],
) -> None:
    """Load a result of `state_by_name`. A parameter that it lacks gets the state of a new optimizer.

    Args:
        reshards: the parameters whose shards have other bounds now. If there are any, the replicas exchange their
            states, and so must all call this.
    """
    adam = distributed.optimizer
    shards = {shard.parameter: shard for shard in shards_of(distributed)}
    exchanged = set(reshards)
    for parameter in dict.fromkeys([*reshards, *shards]):
        state = states.get(names[parameter])
        if parameter in exchanged:
            state = _whole_state(parameter, state, distributed.data_parallel_group)
        if parameter in shards:
            _load_shard(adam, shards[parameter], state)


def _load_shard(adam: torch.optim.Optimizer, shard: Shard, state: Mapping[str, Any] | None) -> None:
    step = 0 if state is None else state["step"]
    for key, tensor in _tensors_of(adam, shard).items():
        if state is not None:
            first = shard.start - state["start"]
            tensor.copy_(state[key][first : first + len(tensor)])
        elif key in MOMENTS:
            tensor.zero_()
    if "step" in adam.state[shard.main]:
        adam.state[shard.main]["step"] = torch.tensor(float(step))
    elif state is not None:
        adam.param_groups[shard.group]["step"] = step


def _whole_state(
    parameter: Parameter, state: Mapping[str, Any] | None, replicas: torch.distributed.ProcessGroup
) -> dict[str, Any]:
    """Join the replicas' states of one parameter."""
    step = torch.tensor(0 if state is None else state["step"], device=current_device())
    torch.distributed.all_reduce(step, torch.distributed.ReduceOp.MAX, group=replicas)
    whole = {"start": 0, "step": int(step)}
    for key in MOMENTS if parameter.dtype == torch.float32 else (*MOMENTS, "master"):
        values = torch.zeros(parameter.numel(), device=current_device())
        if state is not None:
            values[state["start"] : state["start"] + len(state[key])].copy_(state[key])
        torch.distributed.all_reduce(values, group=replicas)
        whole[key] = values
    return whole


def _tensors_of(adam: torch.optim.Optimizer, shard: Shard) -> dict[str, torch.Tensor]:
    tensors = {key: adam.state[shard.main][key] for key in MOMENTS}
    if shard.master is not None:
        tensors["master"] = shard.main.detach()
    return tensors


def save_and_restore_where_it_is(wrapper: torch.optim.Optimizer, offload: OptimizerOffload) -> None:
    """Patch the optimizer's save and load methods so that checkpoints read and write offloaded state on the host.

    Its plain `state_dict` has only the settings, so loading that raises ValueError.
    """
    describe = wrapper.sharded_state_dict
    settings_of = wrapper.state_dict
    load = wrapper.load_state_dict

    def load_state_dict(state_dict: Any) -> None:
        if _ONLY_SETTINGS in state_dict:
            raise ValueError(
                "this is the state dict of a run's mcore_distributed_optim, which lacks Adam's moments; resume from "
                "the run's checkpoint, or call get_optimizer() in place of init_using_ptl"
            )
        load(state_dict)

    def sharded_state_dict(*args: Any, **kwargs: Any) -> dict:
        _count_steps_alike(wrapper.distributed_optimizers)
        with offload.on_host():
            state = describe(*args, **kwargs)
            for value in nested_values(state):
                if isinstance(value, ShardedTensor | ShardedTensorFactory):
                    value.data = value.data.detach()  # another object, which stays on the host
        return state

    wrapper.state_dict = lambda: {_ONLY_SETTINGS: settings_of()}
    wrapper.load_state_dict = load_state_dict
    wrapper.sharded_state_dict = sharded_state_dict
    for name in ("load_state_dict", "reload_model_params", "save_parameter_state", "load_parameter_state"):
        setattr(wrapper, name, offload.on_host()(getattr(wrapper, name)))
    for distributed in wrapper.distributed_optimizers:
        distributed.optimizer.load_state_dict = partial(_load_groups, distributed.optimizer)


def _load_groups(adam: torch.optim.Optimizer, state_dict: dict) -> None:
    """Load only the settings of the parameter groups from `state_dict`, and leave Adam's state tensors alone.

    This replaces Adam's `load_state_dict`, which might copy the tensors. megatron-core passes in the state that Adam
    already has, and fills it later.
    """
    saved = zip(adam.param_groups, state_dict["param_groups"], strict=True)
    adam.param_groups = [{**group, **settings, "params": group["params"]} for group, settings in saved]


def _count_steps_alike(optimizers: Sequence[DistributedOptimizer]) -> None:
    """Give parameters that have been frozen the step count of the others, since a checkpoint has only one count."""
    steps = [state["step"] for each in optimizers for state in each.optimizer.state.values() if "step" in state]
    most = over_ranks("MAX", max((int(step) for step in steps), default=0))
    for step in steps:
        step.fill_(most)
