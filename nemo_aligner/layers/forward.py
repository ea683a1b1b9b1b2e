"""The forward pass of a GPT model over tokens of any rows and positions.

Training on packs, prefill of prompts and decode of one token per row differ only in their `Context`. Generation calls
`forward`; in training megatron-core's schedule calls each layer, and that calls `through_sublayer`.

Legend: M tokens, H hidden size, V vocabulary. Everything is in the parameters' dtype.
"""

import torch
from megatron.core import parallel_state
from megatron.core.tensor_parallel import (
    gather_from_tensor_model_parallel_region,
    reduce_from_tensor_model_parallel_region,
)
from torch.nn import functional as F

from nemo_aligner.layers.attend import softcapped
from nemo_aligner.layers.customize import scaled
from nemo_aligner.layers.ops import Branch, add_norm
from nemo_aligner.layers.products import product
from nemo_aligner.layers.sublayer import Backward, Context, Sublayer
from nemo_aligner.layers.weights import Weights


def forward(
    weights: Weights,
    tokens_M: torch.Tensor,
    positions_M: torch.Tensor,
    context: Context,
    hidden_MH: torch.Tensor | None = None,
) -> torch.Tensor:
    """Hidden states [M, H]: after the final norm on the last pipeline stage, for the next stage on others.

    Args:
        tokens_M, positions_M: int64 [M].
        hidden_MH: the previous stage's output; unused on the first stage.
    """
    hidden_MH, branch = hidden_MH if weights.embedding is None else _embed(weights, tokens_M, positions_M), None
    for sublayer in weights.sublayers:
        hidden_MH, branch, _ = through_sublayer(sublayer, hidden_MH, branch, context)
    hidden_MH = add_norm(hidden_MH, branch, weights.final_norm)[1]
    return scaled(hidden_MH, weights.logit_scale) if weights.final_norm and weights.logit_scale else hidden_MH


def through_sublayer(
    sublayer: Sublayer, hidden_MH: torch.Tensor, branch: Branch | None, context: Context
) -> tuple[torch.Tensor, Branch, Backward | None]:
    """The residual stream with `branch` added, the sublayer's own branch, and in training its mixer's backward pass.

    A branch is added by the next norm, in the same kernel.
    """
    hidden_MH, normed_MH = add_norm(hidden_MH, branch, sublayer.norm)
    output, backward = sublayer.mixer.forward(normed_MH, context)
    return hidden_MH, Branch(output, sublayer.mixer.output_bias, sublayer.post_norm, sublayer.scale), backward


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
