"""Finds the hooks that a script has put on a model's modules, which code that reads the weights directly would miss."""

from collections.abc import Callable

import torch

_LIBRARIES = ("nemo_aligner.", "megatron.", "nemo.", "apex.", "pytorch_lightning.", "transformer_engine.")


def has_script_hook(module: torch.nn.Module) -> bool:
    """Return whether a script has given the module a forward hook, or has replaced its `forward`."""
    hooks = [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]
    if "forward" in vars(module):
        hooks.append(module.forward)
    return not all(map(is_of_a_library, hooks))


def is_of_a_library(hook: Callable) -> bool:
    function = getattr(hook, "func", hook)  # of a `functools.partial`
    return str(getattr(function, "__module__", "")).startswith(_LIBRARIES)


def hooked_modules(model: torch.nn.Module) -> list[str]:
    """Return the names of the modules in a `GPTModel` for which `has_script_hook` holds."""
    return [name or "the model" for name, module in model.named_modules() if has_script_hook(module)]


def has_hook_on_logits(model: torch.nn.Module) -> bool:
    """Return whether a script's hook expects the logits of a `GPTModel`, which a packed pass never computes whole."""
    return model.post_process and (has_script_hook(model) or has_script_hook(model.output_layer))
