"""The values of a transformers config as the flat dictionary that `Family` maps to NeMo's settings."""

from typing import Any

from transformers import PreTrainedConfig

# The keys that `flat_values` derives from `rope_parameters`. Config classes accept them as arguments.
ROPE_KEYS = ("rope_theta", "rope_scaling", "rope_local_base_freq", "partial_rotary_factor")


def flat_values(config: PreTrainedConfig) -> dict[str, Any]:
    """All values of `config`, also under their aliases, with `rope_parameters` split into `ROPE_KEYS`.

    `rope_theta` and `rope_scaling` describe the full-attention layers. `rope_scaling` is None without scaling.
    """
    values = {**config.to_dict(), **{alias: getattr(config, alias) for alias in config.attribute_map}}
    values.setdefault("num_hidden_layers", config.num_hidden_layers)  # Nemotron-H derives it from its list of layers
    rope = values.get("rope_parameters")
    if not rope:
        return values
    scaling = {key: value for key, value in rope.get("full_attention", rope).items() if value is not None}
    values["rope_theta"] = scaling.pop("rope_theta", None) or config.default_theta
    values["partial_rotary_factor"] = scaling.pop("partial_rotary_factor", 1.0)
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
