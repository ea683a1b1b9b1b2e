"""Makes a table of token statistics a leaf of autograd, whose gradient runs the pipeline's backward pass.

Megatron's schedule needs each micro-batch's loss before it has seen the others. So the table comes from a pass without
gradients, and a second pass repeats it with the table's gradient as the weights of a sum.

Shapes: B sequences, S their padded length, N the table's columns.
"""

import functools
import itertools
from collections.abc import Mapping

import torch
from megatron.core import parallel_state

from nemo_aligner.distributed.agreement import get_model_parallel_src_rank
from nemo_aligner.distributed.collectives import broadcast_tensor
from nemo_aligner.layers.hooks import hooked_modules
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.models.nlp.gpt.batch_share import BatchShare
from nemo_aligner.models.nlp.gpt.lora import adapters_of
from nemo_aligner.models.nlp.gpt.operations import operation
from nemo_aligner.models.nlp.gpt.token_tables import TableQuery, backward_of_table
from nemo_aligner.optim.buffered import after_backward
from nemo_aligner.optim.copies import checksums
from nemo_aligner.optim.step import GRADIENT_RESET

_CALLS = itertools.count()


class TableGradient:
    """Remembers the batch and the weights with which a table has just been computed.

    Args:
        batch: `response_tokens` and `mask` on the CPU.
        query: its ids must not change later.
    """

    def __init__(self, policy: passes.PipelineModel, batch: Mapping[str, torch.Tensor], query: TableQuery | None):
        self._policy = policy
        self._tokens = batch["response_tokens"].clone()
        self._is_trained = batch["mask"] != 0
        self._query = query
        self._call = next(_CALLS)
        self._model_state = _state_of(policy)

    def attach_(self, table: torch.Tensor) -> None:
        """Have `backward()` pass the gradient of this table, float32 [B, S - 1, N] on the CPU, on to the parameters."""
        table.requires_grad_().register_post_accumulate_grad_hook(self._receive)

    def _receive(self, table: torch.Tensor) -> None:
        if torch.is_grad_enabled():
            raise RuntimeError("token_logprobs has no second derivative; call backward() without create_graph")
        assert table.grad is not None
        backward = functools.partial(self._backward, table.grad)
        table.grad = None
        # Queued twice, so that it comes after the gradients that the loss gives parameters directly, as a penalty on
        # the weights does, and after the callbacks that collect those. The pipeline's pass then reduces them too.
        after_backward(functools.partial(after_backward, backward))

    def _backward(self, gradient: torch.Tensor) -> None:
        policy = self._policy
        with operation(policy, changes_or_saves=True):
            self._check_is_current()
            gradient = _of_first_rank(torch.where(self._is_trained[..., None], gradient, 0.0))
            share = BatchShare(policy, {"response_tokens": self._tokens, "mask": (gradient != 0).any(dim=2)})
            token = GRADIENT_RESET.set(None)  # a retry would discard the gradients of the loss's other terms
            try:
                backward_of_table(policy, share, self._query, gradient)
            finally:
                GRADIENT_RESET.reset(token)

    def _check_is_current(self) -> None:
        """Raise RuntimeError on all ranks unless they are at the same call, and would compute the same table again."""
        own = self._call, self._model_state == _state_of(self._policy)
        reports = [own] * torch.distributed.get_world_size()
        torch.distributed.all_gather_object(reports, own)
        if len({call for call, _ in reports}) > 1:
            raise RuntimeError(
                "the ranks' losses use different results of token_logprobs(grad=True); use each result on all ranks, "
                "if need be with the factor 0"
            )
        if not all(is_current for _, is_current in reports):
            raise RuntimeError(
                "the model's weights or hooks have changed since token_logprobs(grad=True), so the gradient would not "
                "belong to its values; call it again after each optimizer step"
            )


def _state_of(policy: passes.PipelineModel) -> tuple[list[int], list[list[str]]]:
    """Return the checksums of the weights, and the modules with hooks. `operation` checks LoRA's base weights."""
    chunks = policy.get_model_module_list()
    modules = [adapter.module for adapter in adapters_of(policy)] or chunks
    weights = (parameter for module in modules for parameter in module.parameters())
    return checksums(weights).tolist(), [hooked_modules(chunk) for chunk in chunks]


def _of_first_rank(gradient: torch.Tensor) -> torch.Tensor:
    """Return the gradient of the replica's first rank, because a loss with random numbers differs between its ranks."""
    replica = parallel_state.get_model_parallel_group()
    return gradient if replica.size() == 1 else broadcast_tensor(gradient, get_model_parallel_src_rank(), replica).cpu()
