"""The methods of torch, Lightning and NeMo that cannot work for the policy, each with what to call instead."""

from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch.utils.hooks import RemovableHandle

from nemo_aligner.layers.hooks import is_of_a_library
from nemo_aligner.models.nlp.gpt.protocol import Policy

_ADVICE = {
    (
        "is part of Lightning's loops (fit, validate, test and predict), which cannot sample and score responses; call "
        "nemo_aligner.train for a whole run, or respond, infer and get_loss_and_metrics in your own loop"
    ): ("build_train_valid_test_datasets", "training_step", "validation_step", "test_step", "predict_step"),
    "does nothing here; get_loss_and_metrics(batch, forward_only=False) runs the backward pass": (
        "backward",
        "manual_backward",
    ),
    "cannot clip over ranks; call nemo_aligner.utils.train_utils.clip_gradients(model, max_norm)": ("clip_gradients",),
    "cannot load this class; call nemo_aligner.load_policy or load_from_nemo": (
        "from_pretrained",
        "load_from_checkpoint",
    ),
    "cannot export a Megatron model; call save_pretrained for a Hugging Face folder, or save_to for an archive": (
        "export",
        "push_to_hf_hub",
        "to_onnx",
        "to_tensorrt",
        "to_torchscript",
    ),
    "has no effect, as sampling and training do not call the policy's forward; use a module of named_modules()": (
        "compile",
        "register_backward_hook",
        "register_forward_hook",
        "register_forward_pre_hook",
        "register_full_backward_hook",
        "register_full_backward_pre_hook",
    ),
    "cannot copy or pickle process groups; load the model again, and use state_dict or save_to for its weights": (
        "__deepcopy__",
        "__getstate__",
    ),
}
_CLASS_METHODS = ("from_pretrained", "load_from_checkpoint")
_READ_BY_DDP = "_ddp_params_and_buffers_to_ignore"  # before it overwrites all ranks' shards with the first rank's


def refusing_unsupported_methods[Class: type](policy_class: Class) -> Class:
    """Replace each of these methods of the class by one that raises NotImplementedError with the advice."""
    for advice, names in _ADVICE.items():
        for name in names:
            method = _refusal(f"{policy_class.__name__}.{name} {advice}")
            setattr(policy_class, name, classmethod(method) if name in _CLASS_METHODS else method)
    refuse_hook = vars(policy_class)["register_forward_hook"]

    def register_forward_hook(policy: torch.nn.Module, hook: Callable, **options: Any) -> RemovableHandle:
        # Lightning's model summary hooks every module, also a reference policy that is another policy's attribute.
        register = torch.nn.Module.register_forward_hook if is_of_a_library(hook) else refuse_hook
        return register(policy, hook, **options)

    policy_class.register_forward_hook = register_forward_hook  # type: ignore[attr-defined]
    return policy_class


def get_attribute(policy: Policy, name: str) -> Any:
    """Return a parameter, buffer or module as torch does. Raises NotImplementedError if torch's DDP is asking."""
    if name == _READ_BY_DDP:
        raise NotImplementedError(
            "the policy cannot be wrapped in DistributedDataParallel; remove the wrapper, since the policy averages "
            "its replicas' gradients itself"
        )
    return torch.nn.Module.__getattr__(policy, name)


def _refusal(message: str) -> Callable[..., NoReturn]:
    def refuse(*args: object, **kwargs: object) -> NoReturn:
        raise NotImplementedError(message)

    return refuse
