"""Lets megatron-core's `TransformerBlock` carry further tensors along its layers: their inputs, and shared KV.

The block passes its argument `context` from layer to layer. Here that is a dictionary of tensors, from which a `Layer`
takes those that it `reads`, and to which it adds those that it `provides`.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import torch
from megatron.core import tensor_parallel
from megatron.core.transformer.transformer_block import TransformerBlock

from nemo_aligner.layers.per_layer_inputs import split_stream


def carry_along_layers_(block: TransformerBlock) -> None:
    """Patch a block's forward pass, in place, so that it carries per-layer inputs and shared KV between its layers."""
    block.forward = functools.partial(_forward, block, block.forward)
    block._checkpointed_forward = functools.partial(_checkpointed_forward, block)


def _forward(
    block: TransformerBlock, forward: Callable, hidden_states: torch.Tensor | None, *args: Any, **kwargs: Any
) -> torch.Tensor:
    config, received = block.config, block.input_tensor
    if config.per_layer_embedding_size is None:
        return forward(hidden_states, *args, context={}, **kwargs)
    stream = hidden_states if block.pre_process else received
    hidden_SBH, inputs, carried = split_stream(stream, config.num_layers, config.per_layer_embedding_size)
    block.input_tensor = hidden_SBH  # which later stages read in place of the argument
    try:
        output_SBH = forward(hidden_SBH, *args, context=carried, **kwargs)
    finally:
        block.input_tensor = received
    return output_SBH if block.post_process else torch.cat([output_SBH, inputs.to(output_SBH.dtype)], dim=-1)


def _checkpointed_forward(
    block: TransformerBlock, hidden_states: torch.Tensor, context: dict[str, torch.Tensor], **options: Any
) -> torch.Tensor:
    """Run the block's layers with activation checkpointing, by the `recompute_method` "uniform" or "block".

    This replaces megatron-core's implementation, which would let no gradient reach the tensors in `context`: the
    per-layer inputs, and the keys and values that layers share.
    """
    layers, size = list(block.layers), block.config.recompute_num_layers
    if block.config.recompute_method == "uniform":
        groups, others = [layers[first : first + size] for first in range(0, len(layers), size)], []
    else:
        groups, others = [[layer] for layer in layers[:size]], layers[size:]
    for group in groups:
        hidden_states = _recomputed(group, hidden_states, context, options)
    for layer in others:
        hidden_states, _ = layer(hidden_states, context=context, **options)
    return hidden_states


def _recomputed(
    layers: Sequence[Any], hidden_SBH: torch.Tensor, carried: dict[str, torch.Tensor], options: dict[str, Any]
) -> torch.Tensor:
    read = list(dict.fromkeys(key for layer in layers for key in layer.reads if key in carried))
    provided = [layer.provides for layer in layers if layer.provides is not None]

    def run(hidden_SBH: torch.Tensor, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        own = dict(zip(read, tensors, strict=True))
        for layer in layers:
            hidden_SBH, _ = layer(hidden_SBH, context=own, **options)
        return hidden_SBH, *(own[key] for key in provided)

    distributes = layers[0].config.distribute_saved_activations
    hidden_SBH, *tensors = tensor_parallel.checkpoint(run, distributes, hidden_SBH, *(carried[key] for key in read))
    carried.update(zip(provided, tensors, strict=True))
    return hidden_SBH
