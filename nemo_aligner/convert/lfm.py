"""LFM's settings and tensor names, for its entries in `families.py`. `hf` is the `flat_values` of a config."""

import math
from collections.abc import Mapping
from typing import Any

from nemo_aligner.convert.config_values import windows_and_rope

KEPT = ("layer_types", "conv_L_cache", "conv_bias")
MLP_WIDTH_KEYS = ("intermediate_size", "block_auto_adjust_ff_dim", "block_ffn_dim_multiplier", "block_multiple_of")
# Aliases of keys, which transformers reads, and duplicate keys and initialization settings, which it does not read.
IGNORED = (
    "block_ff_dim", "tie_embedding", "block_dim", "block_norm_eps", "conv_dim", "conv_dim_out", "num_heads", "theta",
    "block_mlp_init_scale", "block_out_init_scale", "block_use_xavier_init", "conv_use_xavier_init",
)  # fmt: skip
TENSORS = {
    "decoder.final_layernorm": ("model.embedding_norm",),
    "input_layernorm": ("operator_norm",),
    "recurrent.linear_qkv": ("conv.in_proj",),
    "recurrent.conv1d": ("conv.conv",),
    "recurrent.linear_proj": ("conv.out_proj",),
    "pre_mlp_layernorm": ("ffn_norm",),
    "mlp.linear_fc1": ("feed_forward.w1", "feed_forward.w3"),
    "mlp.linear_fc2": ("feed_forward.w2",),
}
TENSORS_2 = {
    **TENSORS,
    "self_attention.q_layernorm": ("self_attn.q_layernorm",),
    "self_attention.k_layernorm": ("self_attn.k_layernorm",),
    "self_attention.linear_proj": ("self_attn.out_proj",),
}
TENSORS_3 = {
    **TENSORS,
    "self_attention.linear_qkv": tuple(f"self_attn.{part}_proj" for part in ("q", "k", "v", "gate")),
    "post_attention_norm": ("post_operator_norm",),
    "post_mlp_norm": ("post_ffn_norm",),
}


def settings_of_2(hf: Mapping[str, Any]) -> dict[str, Any]:
    """Return the NeMo settings that are calculated, not just copied, from an LFM2 or LFM2.5 config `hf`."""
    width = hf["intermediate_size"]
    if hf["block_auto_adjust_ff_dim"]:
        width = 2 * width // 3
        if hf["block_ffn_dim_multiplier"] is not None:
            multiple = hf["block_multiple_of"]
            width = multiple * math.ceil(int(hf["block_ffn_dim_multiplier"] * width) / multiple)
    return {**_layers(hf), "ffn_hidden_size": width}


def settings_of_3(hf: Mapping[str, Any]) -> dict[str, Any]:
    """Return the NeMo settings that are calculated, not just copied, from LFM3's Hugging Face config `hf`."""
    gate = dict.fromkeys(("attention_gate", "gate_per_head"), hf["use_attention_gate"])
    return {**_layers(hf), **windows_and_rope(hf), **gate, "norms": "both" if hf["use_sandwich_norm"] else "before"}


def _layers(hf: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `sublayers` and `recurrence` settings: each layer's kind, and the shape of the short convolution."""
    # The convolution's channels are independent; they form groups only so that tensor parallelism can split them.
    num_groups = math.gcd(hf["hidden_size"], hf["num_key_value_heads"])
    recurrence = {
        "kind": "short_conv", "num_groups": num_groups, "num_heads": num_groups, "key_dim": 0,
        "value_dim": hf["hidden_size"] // num_groups, "conv_size": hf["conv_L_cache"], "conv_bias": hf["conv_bias"],
    }  # fmt: skip
    sublayers = ["recurrent+mlp" if kind == "conv" else "attention+mlp" for kind in hf["layer_types"]]
    return {"sublayers": sublayers, "recurrence": recurrence if "conv" in hf["layer_types"] else None}
