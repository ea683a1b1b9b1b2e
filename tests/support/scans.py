"""Scans of linear attention, compared with the recurrence token by token."""

import pytest
import torch
from torch.nn import functional as F

from nemo_aligner.layers.linear_attention import delta_rule, state_space
from nemo_aligner.layers.segments import Segments

LENGTHS = [3, 130, 64, 1, 65]
KINDS = pytest.mark.parametrize("is_delta", [True, False], ids=["delta rule", "Mamba-2"])


def random_inputs(is_delta: bool, num_tokens: int, num_states: int, K: int = 8, V: int = 5) -> list[torch.Tensor]:
    """Queries and keys of two groups, values of four heads, log-decays, perhaps beta, and the states."""
    generator = torch.Generator().manual_seed(0)
    shapes = (num_tokens, 2, K), (num_tokens, 2, K), (num_tokens, 4, V), (num_tokens, 4), (num_tokens, 4)
    query, key, value, decay, beta = (torch.randn(shape, generator=generator) for shape in shapes)
    state = torch.randn(num_states, 4, K, V, generator=generator)
    return [query, key, value, -F.softplus(decay - 3), *[beta.sigmoid()] * is_delta, state]


def by_tokens(inputs: list[torch.Tensor], lengths: list[int]) -> tuple[torch.Tensor, torch.Tensor]:
    outputs, states, tokens = [], [], zip(*inputs[:-1], strict=True)
    for state, length in zip(inputs[-1], lengths, strict=True):
        for query, key, update, log_decay, *beta in (next(tokens) for _ in range(length)):
            query, key = query.repeat_interleave(2, dim=0), key.repeat_interleave(2, dim=0)
            state = state * log_decay.exp()[:, None, None]
            if beta:
                query, key = F.normalize(query) / query.size(1) ** 0.5, F.normalize(key)
                update = beta[0][:, None] * (update - torch.einsum("nkv,nk->nv", state, key))
            state = state + torch.einsum("nk,nv->nkv", key, update)
            outputs.append(torch.einsum("nkv,nk->nv", state, query))
        states.append(state)
    return torch.stack(outputs), torch.stack(states)


def errors_of_scan(is_delta: bool, inputs: list[torch.Tensor], with_gradients: bool = True) -> list[float]:
    """Relative errors of the outputs, the final states, and each input's gradient."""
    exact = [x.detach().cpu().double().requires_grad_() for x in inputs]
    expected = by_tokens(exact, LENGTHS)
    with torch.set_grad_enabled(with_gradients):
        inputs = [x.requires_grad_() for x in inputs]
        found = (delta_rule if is_delta else state_space)(*inputs, Segments(LENGTHS, inputs[0].device))
    if with_gradients:
        expected, found = (
            (*results, *torch.autograd.grad(sum(x.square().sum() for x in results), leaves))
            for results, leaves in ((expected, exact), (found, inputs))
        )
    return [((ours.cpu() - theirs).norm() / theirs.norm()).item() for ours, theirs in zip(found, expected, strict=True)]
