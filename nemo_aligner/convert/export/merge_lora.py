"""What LoRA adapters add to the weights they adapt: (alpha / dim) * linear_out @ linear_in."""

import functools
from collections.abc import Callable, Iterator

import torch

from nemo_aligner.layers.adapters import LINEARS
from nemo_aligner.models.nlp.gpt.lora import read_adapters
from nemo_aligner.models.nlp.gpt.lora_settings import stored_lora_settings


def lora_updates(path: str, key: str) -> dict[str, Callable[[], torch.Tensor]]:
    """Megatron-core's name of each adapted weight -> a function that calculates its update, float32.

    Raises:
        ConfigError: naming `key` and the archive, if it is damaged or does not hold LoRA adapters.
    """
    lora = stored_lora_settings(path, key).shapes
    scale = lora["alpha"] / lora["adapter_dim"]
    return {
        name: functools.partial(_update, linear_in, linear_out, scale)
        for name, linear_in, linear_out in adapted_layers(path, key)
    }


def adapted_layers(path: str, key: str) -> Iterator[tuple[str, torch.Tensor, torch.Tensor]]:
    """Megatron-core's name of each adapted weight [O, I], its linear_in [R, I] and its linear_out [O, R].

    Raises:
        ConfigError: as `lora_updates`.
    """
    tensors = read_adapters(path, key)
    for name, linear_in in tensors.items():
        adapter, is_linear_in, _ = name.removeprefix("model.").rpartition(".linear_in.")
        if is_linear_in:
            parent, _, kind = adapter.rpartition(".adapter_layer.")
            linear_out = tensors[name.replace(".linear_in.", ".linear_out.")]
            yield f"{parent}.{LINEARS[kind]}.weight", linear_in, linear_out


def _update(linear_in: torch.Tensor, linear_out: torch.Tensor, scale: float) -> torch.Tensor:
    return scale * linear_out.float() @ linear_in.float()
