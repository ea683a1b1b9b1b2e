"""The forward pass of a GPT model over tokens of any rows and positions.

Training on packs, prefill of prompts and decode of one token per row differ in attention, which is passed as a
function. Generation calls `forward`; in training megatron-core's schedule calls each layer, and that `through_layer`.

Legend: M tokens, H hidden size, X columns of QKV or context, F MLP size, V vocabulary; of X and F a tensor-parallel
rank computes its share. Everything is in the parameters' dtype.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from megatron.core import parallel_state
from megatron.core.tensor_parallel import (
    gather_from_tensor_model_parallel_region,
    reduce_from_tensor_model_parallel_region,
)
from torch.nn import functional as F

from nemo_aligner.compat.torch.cpu_linear import linear
from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.attend import softcapped
from nemo_aligner.layers.customize import scaled
from nemo_aligner.layers.experts import Experts, mixture, mixture_in_parts
from nemo_aligner.layers.ops import Branch, Gradient, activated, add_norm, with_gradient
from nemo_aligner.layers.products import product, product_in_parts
from nemo_aligner.layers.weights import Layer, Linear, Weights


class Kept(NamedTuple):
    """What a layer's backward pass needs of the forward pass; the last two only where they go into a norm."""

    hidden_MH: torch.Tensor
    context_MX: torch.Tensor
    middle_MH: torch.Tensor
    inner_MF: torch.Tensor | None
    qkv_MX: torch.Tensor
    of_attention_MH: torch.Tensor | None
    of_mlp_MH: torch.Tensor | None


def forward(
    weights: Weights,
    tokens_M: torch.Tensor,
    positions_M: torch.Tensor,
    attend: Callable[[int, torch.Tensor], torch.Tensor],
    hidden_MH: torch.Tensor | None = None,
) -> torch.Tensor:
    """Hidden states [M, H]: after the final norm on the last pipeline stage, for the next stage on others.

    Args:
        tokens_M, positions_M: int64 [M].
        attend: as for `through_layer`, with the layer's number first.
        hidden_MH: the previous stage's output; unused on the first stage.
    """
    hidden_MH, branch = hidden_MH if weights.embedding is None else _embed(weights, tokens_M, positions_M), None
    for number, layer in enumerate(weights.layers, start=weights.first_layer):
        hidden_MH, branch = through_layer(layer, hidden_MH, branch, partial(attend, number))[:2]
    hidden_MH = add_norm(hidden_MH, branch, weights.final_norm)[1]
    return scaled(hidden_MH, weights.logit_scale) if weights.final_norm and weights.logit_scale else hidden_MH


def through_layer(
    layer: Layer, hidden_MH: torch.Tensor, branch: Branch | None, attend: Callable, trains: bool = False
) -> tuple[torch.Tensor, Branch, Kept, Gradient | None]:
    """The residual stream and a branch still to add; if it `trains`, what to keep, and the backward pass of experts.

    Args:
        attend: from the QKV projection, in the shape of `layer.heads`, which it may overwrite, to the context [M, X].
    """
    hidden_MH, normed_MH = add_norm(hidden_MH, branch, layer.attention_norm)
    qkv_MX = _column_parallel(layer.qkv, normed_MH)
    context_MX = attend(qkv_MX.view(-1, *layer.heads))
    attention = Branch(*_row_parallel(layer.proj, context_MX), layer.joining_norms[0], layer.residual_scale)

    middle_MH, normed_MH = add_norm(hidden_MH, attention, layer.mlp_norm)
    inner_MF = of_experts = None
    if layer.experts is not None:
        mixed_MH, of_experts = _mixture(layer.experts, normed_MH, trains)
        output = mixed_MH, None
    elif trains:
        inner_MF = _column_parallel(layer.fc1, normed_MH)
        output = _row_parallel(layer.fc2, activated(inner_MF, layer.activation))
    else:
        output = _row_parallel(layer.fc2, _column_parallel(layer.fc1, normed_MH, layer.activation))
    mlp = Branch(*output, layer.joining_norms[1], layer.residual_scale)
    outputs = (each.with_bias(hidden_MH.dtype) if trains and each.norm else None for each in (attention, mlp))
    return middle_MH, mlp, Kept(hidden_MH, context_MX, middle_MH, inner_MF, qkv_MX, *outputs), of_experts


def vocabulary_logits(weights: Weights, hidden_MH: torch.Tensor) -> torch.Tensor:
    """Logits over the whole vocabulary, [M, V], on every tensor-parallel rank."""
    logits_MV = gather_from_tensor_model_parallel_region(product(hidden_MH, weights.output, None, None))
    return softcapped(logits_MV, weights.logit_softcap)


def _embed(weights: Weights, tokens_M: torch.Tensor, positions_M: torch.Tensor) -> torch.Tensor:
    if parallel_state.get_tensor_model_parallel_world_size() == 1:
        hidden_MH = F.embedding(tokens_M, weights.embedding)
    else:
        num_here = weights.embedding.size(0)
        here_M = tokens_M - parallel_state.get_tensor_model_parallel_rank() * num_here
        is_elsewhere_M = (here_M < 0) | (here_M >= num_here)
        hidden_MH = F.embedding(here_M.clamp(0, num_here - 1), weights.embedding)
        hidden_MH = reduce_from_tensor_model_parallel_region(hidden_MH.masked_fill(is_elsewhere_M[:, None], 0.0))
    if weights.embedding_scale is not None:
        hidden_MH = scaled(hidden_MH, weights.embedding_scale)
    if weights.positions is not None:
        hidden_MH = hidden_MH + F.embedding(positions_M, weights.positions)
    return hidden_MH


def _column_parallel(layer: Linear, x_MH: torch.Tensor, activation: Activation | None = None) -> torch.Tensor:
    if layer.adapter is None:
        return product(x_MH, layer.weight, layer.bias, activation)
    y_MX = product(x_MH, layer.weight, layer.bias, None) + layer.adapter(x_MH[None])[0]
    return y_MX if activation is None else activated(y_MX, activation)


def _row_parallel(layer: Linear, x_MX: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor | None]:
    """The output, or its partial sums, and the bias, which is added once, after the all-reduce."""
    if layer.adapter is None and parallel_state.get_tensor_model_parallel_world_size() == 1:
        return product_in_parts(x_MX, layer.weight), layer.bias
    y_MH = reduce_from_tensor_model_parallel_region(linear(x_MX, layer.weight))
    return y_MH if layer.adapter is None else y_MH + layer.adapter(x_MX[None])[0], layer.bias


def _mixture(experts: Experts, x_MH: torch.Tensor, trains: bool) -> tuple[torch.Tensor, Gradient | None]:
    if trains:
        return with_gradient(lambda x, *matrices: mixture(x, experts.with_matrices(*matrices)), x_MH, *experts.matrices)
    mixed_MH = mixture_in_parts(x_MH, experts)
    if parallel_state.get_tensor_model_parallel_world_size() > 1:
        mixed_MH = reduce_from_tensor_model_parallel_region(Branch(mixed_MH).with_bias(mixed_MH.dtype))
    return mixed_MH, None
