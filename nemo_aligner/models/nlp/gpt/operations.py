"""Checks the policy and sets the autograd modes before it samples, computes a loss or saves."""

import contextlib
from collections.abc import Iterator

import torch
from megatron.core import parallel_state

from nemo_aligner.common.device import current_device
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt import actor_config, lora_setup
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.optim.copies import checksums
from nemo_aligner.optim.reduction import tied_copy

_TIED_COPIES = "the first pipeline stage's word_embeddings and the last stage's output_layer are copies of one weight"


@contextlib.contextmanager
def operation(policy: Policy, changes_or_saves: bool = False) -> Iterator[None]:
    """Check the policy, and run the block without the caller's autograd modes. Collective over the replica.

    Args:
        changes_or_saves: the block trains or saves the weights. Only then are gradients enabled.

    Raises:
        ConfigError: if a script has changed the config or the parameters in a way that cannot apply.
    """
    actor_config.check_unchanged(policy.cfg, policy.fixed_settings)
    lora_setup.check_has_adapters(policy, changes_or_saves)
    policy.learner.settle_weights()
    with own_autograd_modes(has_gradients=changes_or_saves):
        _check_tied_copies(policy, changes_or_saves)
        yield


@contextlib.contextmanager
def own_autograd_modes(has_gradients: bool) -> Iterator[None]:
    """Switch off a caller's `inference_mode`, whose tensors would spoil caches, its `no_grad` and its `autocast`."""
    with (
        torch.inference_mode(False),
        torch.set_grad_enabled(has_gradients),
        torch.autocast(current_device().type, enabled=False),
    ):
        yield


def _check_tied_copies(policy: Policy, is_trained: bool) -> None:
    chunks = policy.get_model_module_list()
    has_stages = parallel_state.get_pipeline_model_parallel_world_size() > 1
    if policy.learner.is_exclusive or not has_stages or not chunks[0].share_embeddings_and_output_weights:
        return
    differences = torch.zeros(2, dtype=torch.int64, device=current_device())
    if (weight := tied_copy(chunks)) is not None:
        differences[0] = checksums([weight])[0]
        differences[1] = weight.requires_grad
        differences *= 1 if chunks[0].pre_process else -1
    torch.distributed.all_reduce(differences, group=parallel_state.get_model_parallel_group())
    have_other_values, is_one_frozen = differences.tolist()
    if have_other_values:
        raise ConfigError(f"{_TIED_COPIES}, but their values differ; change both in the same way")
    if is_one_frozen and is_trained:
        raise ConfigError(f"{_TIED_COPIES}, but only one of them is frozen; freeze both or neither")


def allow_frozen_embedding_(policy: Policy) -> None:
    """Make a frozen embedding's output require a gradient in the two cases in which Megatron depends on that.

    Activation checkpointing otherwise gives its layers no gradients, and the pipeline schedule cannot run the backward
    pass of a first stage that has nothing to train.
    """
    chunk = policy.get_model_module_list()[0]
    if not chunk.pre_process:
        return

    def require_gradient(embedding: torch.nn.Module, args: tuple, output: torch.Tensor) -> None:
        if not torch.is_grad_enabled() or output.requires_grad:
            return
        if embedding.config.recompute_granularity == "full" or not any(x.requires_grad for x in chunk.parameters()):
            output.requires_grad_()

    chunk.embedding.register_forward_hook(require_gradient)
