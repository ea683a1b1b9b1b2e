"""Gemma 4's settings and tensor names, for its entries in `families.py`. `hf` is the `flat_values` of a config."""

from collections.abc import Mapping
from typing import Any

from nemo_aligner.convert.config_values import windows_and_rope

KEPT = (
    "layer_types", "sliding_window", "rope_parameters", "intermediate_size", "global_head_dim",
    "num_global_key_value_heads", "attention_k_eq_v", "num_kv_shared_layers", "use_double_wide_mlp",
    "use_bidirectional_attention",
)  # fmt: skip
# The keys of per-layer embeddings and of experts. The unified models' configs have them, too, but their class does not.
OPTIONAL_PARTS = (
    "hidden_size_per_layer_input", "vocab_size_per_layer_input", "enable_moe_block", "num_experts", "top_k_experts",
    "moe_intermediate_size",
)  # fmt: skip
TENSORS = {
    "pre_mlp_layernorm": ("pre_feedforward_layernorm",),
    "layer_scalar": ("layer_scalar",),
    "embedding.per_layer.tables": ("model.embed_tokens_per_layer",),
    "embedding.per_layer.projection": ("model.per_layer_model_projection",),
    "embedding.per_layer.norm": ("model.per_layer_projection_norm",),
    "per_layer_gate.gate": ("per_layer_input_gate",),
    "per_layer_gate.projection": ("per_layer_projection",),
    "per_layer_gate.norm": ("post_per_layer_input_norm",),
    "mlp.router": ("router",),
    "mlp.router.weight": ("router.proj.weight",),
    "mlp.shared_norm": ("pre_feedforward_layernorm",),
    "mlp.shared_expert.linear_fc1": ("mlp.gate_proj", "mlp.up_proj"),
    "mlp.shared_expert.linear_fc2": ("mlp.down_proj",),
    "mlp.shared_post_norm": ("post_feedforward_layernorm_1",),
    "mlp.routed_norm": ("pre_feedforward_layernorm_2",),
    "mlp.experts.linear_fc1": ("experts.{expert}.gate_proj", "experts.{expert}.up_proj"),
    "mlp.experts.linear_fc2": ("experts.{expert}.down_proj",),
    "mlp.routed_post_norm": ("post_feedforward_layernorm_2",),
}


def settings(hf: Mapping[str, Any]) -> dict[str, Any]:
    """Return the NeMo settings that are calculated, not just copied, from Gemma 4's Hugging Face config `hf`."""
    has_experts = hf.get("enable_moe_block", False)
    dense_width = "shared_expert_size" if has_experts else "ffn_hidden_size"
    experts = {
        "num_moe_experts": hf.get("num_experts"),
        "moe_router_topk": hf.get("top_k_experts"),
        "moe_router_load_balancing_type": "none",
        "moe_router_pre_softmax": False,
        "ffn_hidden_size": hf.get("moe_intermediate_size"),
        "expert_norms": True,
    }
    return {
        **windows_and_rope(hf),
        **(experts if has_experts else {}),
        dense_width: hf["intermediate_size"],
        "embedding_scale": hf["hidden_size"] ** 0.5,
        "per_layer_embedding_size": hf.get("hidden_size_per_layer_input") or None,
        "layer_overrides": [_overrides(hf, layer, dense_width) for layer in range(hf["num_hidden_layers"])],
    }


def _overrides(hf: Mapping[str, Any], layer: int, dense_width: str) -> dict[str, Any]:
    kind, found = hf["layer_types"][layer], {}
    if kind == "full_attention":
        found["kv_channels"] = hf["global_head_dim"]
        if hf["attention_k_eq_v"]:
            num_groups = hf["num_global_key_value_heads"] or hf["num_key_value_heads"]
            found |= {"values_from_keys": True, "num_query_groups": num_groups}
    if layer >= (num_unshared := _num_unshared(hf)):
        sources = (earlier for earlier in range(num_unshared) if hf["layer_types"][earlier] == kind)
        found["kv_source"] = max(sources, default=None)
        if hf["use_double_wide_mlp"]:
            found[dense_width] = 2 * hf["intermediate_size"]
    return found


def _num_unshared(hf: Mapping[str, Any]) -> int:
    return hf["num_hidden_layers"] - hf["num_kv_shared_layers"]


def problem(hf: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return a key of Gemma 4's Hugging Face config whose value is not supported, with the reason; or else None."""
    kinds, num_unshared = hf["layer_types"], _num_unshared(hf)
    if hf["use_bidirectional_attention"] == "all":
        return "use_bidirectional_attention", "only causal language models are supported"
    if not 0 < num_unshared <= len(kinds) or set(kinds[:num_unshared]) != set(kinds):
        return "num_kv_shared_layers", "it must leave a layer of each type with keys and values of its own"
    if hf["num_attention_heads"] % (hf["num_global_key_value_heads"] or 1):
        return "num_global_key_value_heads", f"it must divide num_attention_heads, {hf['num_attention_heads']}"
    own_heads = {"head_dim": hf["head_dim"], "num_key_value_heads": hf["num_key_value_heads"]}
    given = {int(layer): own for layer, own in (hf.get("per_layer_config") or {}).items()}
    for layer in range(len(kinds)) if given else ():
        ours = _overrides(hf, layer, "ffn_hidden_size")
        expected = dict(zip(own_heads, (ours.get("kv_channels"), ours.get("num_query_groups")), strict=True))
        if own_heads | given.get(layer, {}) != {key: expected[key] or own_heads[key] for key in own_heads}:
            return "per_layer_config", (
                "only the heads of the full-attention layers may differ, all in the same way, and their number of "
                "key-value heads only with attention_k_eq_v"
            )
    if hf.get("hidden_size_per_layer_input") and hf["vocab_size_per_layer_input"] != hf["vocab_size"]:
        return "vocab_size_per_layer_input", f"it must equal vocab_size, {hf['vocab_size']}"
    for key in ("num_experts", "top_k_experts", "moe_intermediate_size") if hf.get("enable_moe_block") else ():
        if not hf[key]:
            return key, "enable_moe_block needs a positive number there"
    return None
