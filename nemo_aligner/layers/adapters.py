"""LoRA (arXiv:2106.09685): the weights of an adapter, and where NeMo keeps them."""

from dataclasses import dataclass

import torch

# NeMo's name of an adapter -> the layer in the same module to whose output the adapter's is added
LINEARS = {
    "lora_kqv_adapter": "linear_qkv",
    "lora_dense_attention_adapter": "linear_proj",
    "lora_hto4h_adapter": "linear_fc1",
    "lora_4htoh_adapter": "linear_fc2",
}


@dataclass(frozen=True)
class Lora:
    """A tensor-parallel rank's shard of an adapter, which adds `scale * B A x` to a linear layer's output.

    Attributes:
        a: [rank, inputs]; split by inputs for a row-parallel layer, and by rank for a column-parallel one.
        b: [outputs, rank]; always split by outputs.
        input_dropout, output_dropout: probabilities; 0 outside training.
    """

    a: torch.Tensor
    b: torch.Tensor
    scale: float
    input_dropout: float = 0.0
    output_dropout: float = 0.0

    @classmethod
    def of(cls, adapter: torch.nn.Module) -> "Lora":
        """Build a `Lora` from the weights, scale and dropout probabilities of NeMo's `ParallelLinearAdapter`."""
        dropout = adapter.dropout.p if adapter.dropout is not None and adapter.training else 0.0
        dropouts = (dropout, 0.0) if adapter.dropout_position == "pre" else (0.0, dropout)
        return cls(adapter.linear_in.weight, adapter.linear_out.weight, adapter.alpha / adapter.dim, *dropouts)


def adapter_name(parent: torch.nn.Module, linear: str) -> str | None:
    """Return the key in `parent.adapter_layer` of a linear layer's enabled LoRA adapter, or None if it has none."""
    names = (name for name in getattr(parent, "adapter_layer", ()) if LINEARS.get(name) == linear)
    return next((name for name in names if parent.adapter_cfg[name]["enabled"]), None)


def with_adapter(parent: torch.nn.Module, linear: str, x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor | None]:
    """Call the linear layer named `linear`, add its LoRA adapter's output if any, and return the output and the bias.

    `parent` owns the layer, and must set `applies_adapters`, which declares that it adds its adapters' outputs itself.
    """
    (output, bias), name = getattr(parent, linear)(x), adapter_name(parent, linear)
    return output if name is None else output + parent.adapter_layer[name](x), bias


def lora_of(parent: torch.nn.Module, linear: str) -> Lora | None:
    name = adapter_name(parent, linear)
    return None if name is None else Lora.of(parent.adapter_layer[name])
