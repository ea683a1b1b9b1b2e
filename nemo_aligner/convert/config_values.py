"""Flattens a transformers config into the dictionary that `Family` maps to NeMo's settings."""

from collections.abc import Mapping
from typing import Any

from transformers import GenerationConfig, PreTrainedConfig

# The keys that `flat_values` derives from `rope_parameters`. Config classes accept them as arguments.
ROPE_KEYS = ("rope_theta", "rope_scaling", "rope_local_base_freq", "partial_rotary_factor")
# The keys that `flat_values` derives from `per_layer_config`, mapped to their names there. Published configs have
# these keys instead of `per_layer_config`.
GLOBAL_HEAD_KEYS = {"global_head_dim": "head_dim", "num_global_key_value_heads": "num_key_value_heads"}


def flat_values(config: PreTrainedConfig) -> dict[str, Any]:
    """Return a transformers config as a dictionary, with each value also under its aliases.

    `rope_parameters` and `per_layer_config` are also expanded to top-level keys (`ROPE_KEYS`, `GLOBAL_HEAD_KEYS`).

    `rope_theta` and `rope_scaling` describe the full-attention layers. `rope_scaling` is None without scaling.
    """
    values = {**config.to_dict(), **{alias: getattr(config, alias) for alias in config.attribute_map}}
    values.setdefault("num_hidden_layers", config.num_hidden_layers)  # Nemotron-H derives it from its list of layers
    own: dict[str, int] = next(iter((values.get("per_layer_config") or {}).values()), {})
    values |= {key: own.get(name) for key, name in GLOBAL_HEAD_KEYS.items()}
    values["global_head_dim"] = values["global_head_dim"] or values.get("head_dim")
    rope = values.get("rope_parameters")
    if not rope:
        return values
    scaling = {key: value for key, value in rope.get("full_attention", rope).items() if value is not None}
    values["rope_theta"] = scaling.pop("rope_theta", None) or config.default_theta
    # proportional RoPE pairs the channels of a whole head, and gives some pairs an angle of 0
    is_proportional = scaling.get("rope_type") == "proportional"
    values["partial_rotary_factor"] = 1.0 if is_proportional else scaling.pop("partial_rotary_factor", 1.0)
    if "sliding_attention" in rope:
        values["rope_local_base_freq"] = rope["sliding_attention"]["rope_theta"]
    kind = scaling.pop("rope_type", "default")
    scaling.pop("type", None)
    if kind == "yarn":
        scaling.pop("attn_factor", None)  # transformers ignores it
    if kind == "longrope":  # Phi-3 has its original length at the top level
        scaling.pop("original_max_position_embeddings", None)
    is_plain = kind == "default" and not scaling
    values["rope_scaling"] = None if is_plain else {"type" if kind == "longrope" else "rope_type": kind, **scaling}
    return values


def derived_generation_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the generation config that transformers derives from a config.json, if a model has no file for it."""
    known = GenerationConfig().to_dict().keys() - {"transformers_version"}
    derived = {key: value for key, value in config.items() if key in known and value is not None}
    return {"_from_model_config": True, **derived}


def windows_and_rope(hf: Mapping[str, Any]) -> dict[str, Any]:
    """Return NeMo's sliding-window and RoPE settings for a model with RoPE parameters for each layer type.

    `hf` is the model's Hugging Face config as a dictionary from `flat_values`, and must have `layer_types`.
    """
    within = [number for number, kind in enumerate(hf["layer_types"]) if kind == "sliding_attention"]
    has_window = bool(within) and hf["sliding_window"] is not None
    return {
        "rotary_base": hf["rope_theta"],
        "rope_scaling": hf["rope_scaling"],
        "window_size": [hf["sliding_window"] - 1, 0] if has_window else None,
        "window_layers": within if has_window else None,
        "window_rotary_base": hf["rope_local_base_freq"] if has_window else None,
    }
