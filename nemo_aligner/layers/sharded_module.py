"""Supports modules whose parameters are outside linear layers: their sharding, and waiting for their all-gather."""

import torch
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.utils import make_sharded_tensors_for_checkpoint

from nemo_aligner.layers.hooks import has_script_hook


class ShardedModule(MegatronModule):
    """A module whose own parameters may be split along their first dimension."""

    def add_parameter(self, name: str, values: torch.Tensor, is_split: bool = True) -> None:
        """Register a parameter whose shard on this rank has the initial `values`.

        If `is_split` is set, it is marked as split over the tensor-parallel ranks along its first dimension.
        """
        parameter = torch.nn.Parameter(values.to(self.config.params_dtype))
        if is_split:
            parameter.tensor_model_parallel, parameter.partition_dim, parameter.partition_stride = True, 0, 1
        self.register_parameter(name, parameter)

    def sharded_state_dict(self, prefix: str = "", sharded_offsets: tuple = (), metadata: dict | None = None) -> dict:
        own = self.named_parameters(recurse=False)
        split = {name: parameter for name, parameter in own if getattr(parameter, "tensor_model_parallel", False)}
        shards = make_sharded_tensors_for_checkpoint(split, prefix, dict.fromkeys(split, 0), sharded_offsets)
        return super().sharded_state_dict(prefix, sharded_offsets, metadata) | shards


def wait_for_parameters(*modules: torch.nn.Module) -> None:
    """Wait until the optimizer has all-gathered the parameters of these modules.

    Call this before reading the parameters of a module without calling the module. megatron-core waits for the
    parameters in the modules' hooks, and Apex when a parameter is accessed.

    Raises:
        NotImplementedError: if a script has put a hook on one of them, which would never run.
    """
    for module in modules:
        if has_script_hook(module) or module._backward_hooks or module._backward_pre_hooks:
            raise NotImplementedError(
                f"a hook on this {type(module).__name__} would never run, because its layer reads the weights without "
                "calling it; put the hook on the enclosing mlp, self_attention or embedding"
            )
        for hook in module._forward_pre_hooks.values():
            hook(module, ())
        for parameter in module.parameters(recurse=False):
            parameter.data_ptr()
