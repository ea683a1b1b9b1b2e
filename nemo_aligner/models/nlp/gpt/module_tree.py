"""Gives torch the same tree of modules, with the same names, whatever wraps the policy's model chunks.

NeMo keeps `policy.model` as a `GPTModel`, in a wrapper for bf16, or in a plain list, in which torch finds no weights.
That attribute stays as NeMo needs it, while the policy's registered child `model` is the bare `GPTModel`. With virtual
pipeline stages, the children are `model_0.model`, `model_1.model` and so on.
"""

from collections.abc import Callable
from typing import Any

import torch
from megatron.core import parallel_state
from megatron.core.tensor_parallel import gather_from_tensor_model_parallel_region

from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.passes import PipelineModel, vocab_size
from nemo_aligner.models.nlp.gpt.protocol import Policy


class _Chunks(list):
    """NeMo's list of model chunks. If it has only one, it also has the attributes of that one, such as `decoder`."""

    def __getattr__(self, name: str) -> Any:
        if len(self) != 1 or name.startswith("__"):
            raise AttributeError(f"model.model is a list of virtual stages, without {name}; use model.named_modules()")
        return getattr(self[0], name)


def set_attribute(policy: Policy, name: str, value: Any) -> None:
    """Set an attribute as torch does; for `model`, register the bare chunks as the policy's children."""
    if name != "model":
        torch.nn.Module.__setattr__(policy, name, value)
        return
    vars(policy)["model"] = _Chunks(value) if isinstance(value, list) else value
    chunks = []
    for outermost in _outermost(policy):
        *wrappers, chunk = _wrappers_and_chunk(outermost)
        for wrapper in wrappers:
            vars(wrapper).update(chunk.named_children())  # so that `policy.model.decoder` exists in any precision
        chunks.append(chunk)
    if len(chunks) == 1:
        policy._modules["model"] = chunks[0]
        return
    for number, chunk in enumerate(chunks):
        policy._modules[f"model_{number}"] = torch.nn.ModuleDict({"model": chunk})


def _outermost(policy: Policy) -> list[torch.nn.Module]:
    return list(policy.model) if isinstance(policy.model, list) else [policy.model]


def _wrappers_and_chunk(module: torch.nn.Module) -> list[torch.nn.Module]:
    return [module, *_wrappers_and_chunk(module.module)] if "module" in module._modules else [module]


def _wrappers(policy: Policy) -> list[torch.nn.Module]:
    return [wrapper for outermost in _outermost(policy) for wrapper in _wrappers_and_chunk(outermost)[:-1]]


def all_modules(policy: Policy) -> list[torch.nn.Module]:
    """Return the policy's modules, and the wrappers around its chunks."""
    return [*policy.modules(), *_wrappers(policy)]


def get_submodule(policy: Policy, target: str) -> torch.nn.Module:
    """Return the module with this name of `named_modules`. Raises AttributeError if there is none."""
    child, _, rest = target.partition(".")
    if child in policy._modules:
        return policy._modules[child].get_submodule(rest)
    return torch.nn.Module.get_submodule(policy, target)


def train(policy: Policy, mode: bool = True) -> Policy:
    """Switch to training mode, or to eval mode. The end of inference leaves that choice alone."""
    torch.nn.Module.train(policy, mode)
    for wrapper in _wrappers(policy):
        wrapper.training = mode
    policy.sampler.forget_modes()
    return policy


def apply_to_tensors(policy: Policy, fn: Callable, recurse: bool = True) -> Policy:
    """Do the work of `to`, `cuda`, `half` and the like. Raises ConfigError for another dtype."""
    weight = next(policy.get_model_module_list()[0].parameters())
    dtype = fn(weight.new_empty(0)).dtype
    if dtype != weight.dtype:
        raise ConfigError(
            f"the model cannot be cast from {weight.dtype} to {dtype}; choose its precision when you load it, as in "
            'load_policy(path, "trainer.precision=bf16")'
        )
    return torch.nn.Module._apply(policy, fn, recurse)


def forward(
    policy: PipelineModel,
    tokens: torch.Tensor,
    text_position_ids: torch.Tensor | None = None,
    attention_mask: torch.Tensor | None = None,
    labels: torch.Tensor | None = None,
) -> torch.Tensor:
    """Return the logits [B, S, V], or with `labels` the losses [B, S], on each rank. `backward()` works on both.

    Args:
        tokens, text_position_ids, labels: int64 [B, S] on the device; the labels are the next tokens.
        attention_mask: bool [B, 1, S, S], True where attention is blocked; None for causal attention.

    Raises:
        RuntimeError: with pipeline parallelism.
        ValueError: for a padding mask as in transformers.
    """
    if parallel_state.get_pipeline_model_parallel_world_size() > 1:
        raise RuntimeError("forward cannot run a pipeline of stages; call get_loss_and_metrics or token_logprobs")
    if attention_mask is not None and attention_mask.dim() != 4:
        raise ValueError(
            f"attention_mask must be bool [B, 1, S, S], not {list(attention_mask.shape)}; pad on the right, and leave "
            "it out"
        )
    if text_position_ids is None:
        text_position_ids = torch.arange(tokens.size(1), device=tokens.device).expand_as(tokens)
    if torch.is_grad_enabled():
        policy.learner.follow_parameters()
    (model,) = _outermost(policy)
    with policy.randomness.agreed_within_replica():
        output = model(tokens, text_position_ids, attention_mask, labels=labels)
    if labels is not None:
        return output
    return gather_from_tensor_model_parallel_region(output)[..., : vocab_size(policy)]
