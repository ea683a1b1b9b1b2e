"""Where NeMo keeps the LoRA adapters of a layer."""

import torch

# NeMo's name of an adapter -> the layer in the same module to whose output the adapter's is added
LINEARS = {
    "lora_kqv_adapter": "linear_qkv",
    "lora_dense_attention_adapter": "linear_proj",
    "lora_hto4h_adapter": "linear_fc1",
    "lora_4htoh_adapter": "linear_fc2",
}


def adapter_of(parent: torch.nn.Module, linear: str) -> torch.nn.Module | None:
    """The adapter of a linear layer of attention or MLP, if it has one that is enabled."""
    for name, module in getattr(parent, "adapter_layer", {}).items():
        if LINEARS.get(name) == linear and parent.adapter_cfg[name]["enabled"]:
            return module
    return None
