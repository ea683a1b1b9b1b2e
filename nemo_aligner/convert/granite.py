"""Granite's settings and tensor names, for its entries in `families.py`. `hf` is the `flat_values` of a config."""

from collections.abc import Mapping
from typing import Any

MULTIPLIERS = {
    "embedding_multiplier": "embedding_scale",
    "attention_multiplier": "attention_scale",
    "residual_multiplier": "residual_scale",
}
KEPT_OF_4 = (
    "layer_types", "position_embedding_type", "intermediate_size", "shared_intermediate_size", "mamba_n_heads",
    "mamba_n_groups", "mamba_d_state", "mamba_d_head", "mamba_d_conv", "mamba_expand", "mamba_chunk_size",
    "mamba_conv_bias", "mamba_proj_bias",
)  # fmt: skip
EXPERT_TENSORS = {"mlp.router": ("block_sparse_moe.router.layer",)}
TENSORS_OF_4 = {
    **EXPERT_TENSORS,
    "mlp.linear_fc1": ("shared_mlp.input_linear",),
    "mlp.linear_fc2": ("shared_mlp.output_linear",),
    "mlp.shared_expert.linear_fc1": ("shared_mlp.input_linear",),
    "mlp.shared_expert.linear_fc2": ("shared_mlp.output_linear",),
    "recurrent": ("mamba",),
    "recurrent.linear_qkv": ("mamba.in_proj",),
    "recurrent.conv1d": ("mamba.conv1d",),
    "recurrent.norm": ("mamba.norm",),
    "recurrent.linear_proj": ("mamba.out_proj",),
}
RENAMED = {
    ".block_sparse_moe.experts.gate_up_proj": ".block_sparse_moe.input_linear.weight",
    ".block_sparse_moe.experts.down_proj": ".block_sparse_moe.output_linear.weight",
    ".block_sparse_moe.router.weight": ".block_sparse_moe.router.layer.weight",
}
_MAMBA = "linear_attention"  # transformers translates the "mamba" of published configs


def settings_of_3(hf: Mapping[str, Any]) -> dict[str, Any]:
    """Return the NeMo settings that are calculated, not just copied, from a Granite 3 config, dense or MoE."""
    experts = {
        "num_moe_experts": hf.get("num_local_experts"),
        "moe_router_topk": hf.get("num_experts_per_tok"),
        "moe_router_load_balancing_type": "none",
        "moe_router_pre_softmax": False,
    }
    has_experts = hf["model_type"] != "granite" and hf["num_local_experts"]
    return {"logit_scale": 1 / hf["logits_scaling"], **(experts if has_experts else {})}


def settings_of_4(hf: Mapping[str, Any]) -> dict[str, Any]:
    """Return the NeMo settings that are calculated, not just copied, from a Granite 4.0 config.

    Every layer has the "shared" MLP. It is the layer's only MLP in a dense model, and a shared expert in an MoE model.
    """
    settings = settings_of_3(hf)
    if has_experts := "num_moe_experts" in settings:
        settings |= {"ffn_hidden_size": hf["intermediate_size"], "shared_expert_size": hf["shared_intermediate_size"]}
    else:
        settings["ffn_hidden_size"] = hf["shared_intermediate_size"]
    if hf["position_embedding_type"] != "rope":
        settings |= {"position_embedding_type": "none", "rope_scaling": None}
    if _MAMBA in hf["layer_types"]:
        mixers = ("recurrent" if kind == _MAMBA else "attention" for kind in hf["layer_types"])
        settings["sublayers"] = [f"{mixer}+{'moe' if has_experts else 'mlp'}" for mixer in mixers]
        settings["recurrence"] = {
            "kind": "mamba2", "num_groups": hf["mamba_n_groups"], "num_heads": hf["mamba_n_heads"],
            "key_dim": hf["mamba_d_state"], "value_dim": hf["mamba_d_head"], "conv_size": hf["mamba_d_conv"],
            "conv_bias": bool(hf["mamba_conv_bias"]),
        }  # fmt: skip
    return settings


def problem_of_experts(hf: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the key of an unsupported MoE setting in a Granite config and the reason, or None."""
    if (num_experts := hf["num_local_experts"] or 0) < 1:
        return "num_local_experts", "it must be a positive number"
    if not 1 <= (hf["num_experts_per_tok"] or 0) <= num_experts:
        return "num_experts_per_tok", f"it must be between 1 and num_local_experts, {num_experts}"
    return None


def problem_of_4(hf: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the key of an unsupported setting in a Granite 4.0 config and the reason, or None."""
    if hf["shared_intermediate_size"] < 1:
        return "shared_intermediate_size", "it must be a positive number"
    if hf["position_embedding_type"] not in ("rope", "nope", None):
        return "position_embedding_type", "only rope and nope are supported"
    if _MAMBA in hf["layer_types"]:
        if hf["mamba_proj_bias"]:
            return "mamba_proj_bias", "Mamba layers with biases in their projections are not supported"
        if (hf["mamba_n_groups"] or 0) < 1 or hf["mamba_n_heads"] % hf["mamba_n_groups"]:
            return "mamba_n_groups", f"it must divide mamba_n_heads, {hf['mamba_n_heads']}"
    return None if hf["num_local_experts"] == 0 else problem_of_experts(hf)
