"""megatron-core 0.9's distributed optimizer under NeMo 2.0.0, with a custom training loop and without Apex.

Removal: with a NeMo whose wrapper can be stepped without a closure and saves in a format that other parallel layouts
can read, and a megatron-core that accepts torch's Adam.
"""

import functools


def apply() -> None:
    from megatron.core.distributed import DistributedDataParallel
    from megatron.core.optimizer import distrib_optimizer
    from nemo.core.optim.mcore_optim import McoreDistributedOptimizer

    if McoreDistributedOptimizer.step.__module__ == __name__:
        return
    McoreDistributedOptimizer.distributed_optimizers = property(_optimizers_in)
    McoreDistributedOptimizer.step = _step
    McoreDistributedOptimizer.sharded_state_dict = _sharded_state_dict
    McoreDistributedOptimizer.load_state_dict = _load_state_dict
    _allow_freezing(DistributedDataParallel)
    _match_groups(distrib_optimizer.DistributedOptimizer)
    if not distrib_optimizer.HAVE_APEX_OR_TE:
        _allow_torch_adam(distrib_optimizer)


def _optimizers_in(wrapper) -> list:
    """The `DistributedOptimizer` in NeMo's wrapper; with expert parallelism, that of the experts follows."""
    return getattr(wrapper.mcore_optimizer, "chained_optimizers", [wrapper.mcore_optimizer])


def _step(self, closure=None):
    """NeMo's version requires the closure that Lightning's loop would pass.

    A chain of optimizers would take the norm of the gradients once more.
    """
    loss = None if closure is None else closure()
    first, *of_experts = self.distributed_optimizers
    for each in of_experts:
        each.step()
    _, grad_norm, num_zeros_in_grad = first.step()
    return loss, grad_norm, num_zeros_in_grad


def _sharded_state_dict(self, model_sharded_state_dict, optimizer_state_dict=None, is_loading=False, **_):
    """NeMo's default ties a checkpoint to the tensor, pipeline and expert parallel sizes that it was written with."""
    state, *of_experts = (
        each.sharded_state_dict(model_sharded_state_dict, is_loading, sharding_type="fully_sharded_model_space")
        for each in self.distributed_optimizers
    )
    return {**state, "state_of_experts": of_experts[0]["param_state"]} if of_experts else state


def _load_state_dict(self, state_dict) -> None:
    if "state_of_experts" in state_dict:
        state_dict = [state_dict, {**state_dict, "param_state": state_dict["state_of_experts"]}]
    self.mcore_optimizer.load_state_dict(state_dict)


def _allow_freezing(cls) -> None:
    """The hook that waits for a module's all-gather asserts that no parameter has been frozen since the set-up."""

    def make_forward_pre_hook(self):
        def wait_for_parameters(module, *unused):
            skips_next = self.ddp_config.align_param_gather or self.overlap_param_gather_with_optimizer_step
            for parameter in module.parameters(recurse=False):
                if parameter in self.param_to_bucket_group:
                    self.param_to_bucket_group[parameter].finish_param_sync(skip_next_bucket_dispatch=skips_next)

        return wait_for_parameters

    cls._make_forward_pre_hook = make_forward_pre_hook


def _match_groups(cls) -> None:
    """Match parameter groups by weight decay. Their order depends on a stage's parameters, but they load by index.

    The groups of the first stage, where matrices come first, would then apply their weight decay to another's norms.
    """
    load_state_dict = cls.load_state_dict

    @functools.wraps(load_state_dict)
    def load_matching_groups(self, state_dict):
        saved = {group["wd_mult"]: group for group in state_dict["optimizer"]["param_groups"]}
        groups = [saved[group["wd_mult"]] for group in self.optimizer.param_groups]
        load_state_dict(self, {**state_dict, "optimizer": {**state_dict["optimizer"], "param_groups": groups}})

    cls.load_state_dict = load_matching_groups


def _allow_torch_adam(distrib_optimizer) -> None:
    """The class supports torch's Adam, but an assertion in its constructor rejects it."""
    construct = distrib_optimizer.DistributedOptimizer.__init__

    @functools.wraps(construct)
    def construct_without_apex(self, *args, **kwargs):
        distrib_optimizer.HAVE_APEX_OR_TE = True
        try:
            construct(self, *args, **kwargs)
        finally:
            distrib_optimizer.HAVE_APEX_OR_TE = False

    distrib_optimizer.DistributedOptimizer.__init__ = construct_without_apex
    for name in ("sharded_param_state_fs_model_space", "load_parameter_state_from_fs_model_space"):
        _hide_steps_from(distrib_optimizer.DistributedOptimizer, name)
    _give_each_parameter_its_own_step(distrib_optimizer.DistributedOptimizer)


def _hide_steps_from(cls, name: str) -> None:
    """torch stores the step per parameter; the class keeps it in its groups and would also treat it as a shard."""
    method = getattr(cls, name)

    @functools.wraps(method)
    def without_steps(self, *args, **kwargs):
        states = self.optimizer.state.values()
        steps = [state.pop("step") for state in states]
        try:
            return method(self, *args, **kwargs)
        finally:
            for state, step in zip(states, steps, strict=True):
                state["step"] = step

    setattr(cls, name, without_steps)


def _give_each_parameter_its_own_step(cls) -> None:
    """Restoring shares one `step` tensor among all parameters, and torch increments it in place for each of them."""
    load_state_dict = cls.load_state_dict

    @functools.wraps(load_state_dict)
    def load_and_separate(self, state_dict):
        load_state_dict(self, state_dict)
        for state in self.optimizer.state.values():
            state["step"] = state["step"].clone()

    cls.load_state_dict = load_and_separate
