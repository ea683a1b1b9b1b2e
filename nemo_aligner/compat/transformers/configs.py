"""Builds a config of transformers 5 from the keys of either major version."""

import copy
from collections.abc import Mapping
from dataclasses import fields
from types import NoneType
from typing import Any, get_args

from transformers import CONFIG_MAPPING, PreTrainedConfig


def with_proportional_rope(model_type: str, values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a config's `values`, with the RoPE type corrected to "proportional" if transformers would misread it.

    Configs written for LFM3's own code call proportional RoPE "default", with a `partial_rotary_factor`. transformers
    then ignores the factor, and rotates all channels. For any other config, `values` itself is returned.
    Removal: when `Lfm3Config` translates this (not in 5.27).
    """
    rope = values.get("rope_parameters") if model_type == "lfm3" else None
    full = rope.get("full_attention") if isinstance(rope, Mapping) else None
    if not isinstance(full, Mapping) or full.get("rope_type") != "default" or full.get("partial_rotary_factor", 1) == 1:
        return values
    return {
        **values,
        "rope_parameters": {**values["rope_parameters"], "full_attention": {**full, "rope_type": "proportional"}},
    }


def build_config(model_type: str, values: Mapping[str, Any]) -> PreTrainedConfig:
    """Build the transformers config of `model_type` from `values` of transformers 4 or 5, without modifying them."""
    kind, values = CONFIG_MAPPING[model_type], copy.deepcopy(dict(with_proportional_rope(model_type, values)))
    # transformers 5 checks types strictly, where 4 took 1 for 1.0 and null for false or for an unused value.
    for field in fields(kind):
        value, types = values.get(field.name, ...), get_args(field.type) or (field.type,)
        if field.type is bool and value in (None, 0, 1):
            values[field.name] = bool(value)
        elif value is None and NoneType not in types:
            del values[field.name]
        elif type(value) is int and float in types and int not in types:
            values[field.name] = float(value)
    config = kind(**values)
    # Olmo3Config applies rope_theta to the full-attention layers only. Removal: when that is fixed (not in 5.27).
    if model_type == "olmo3" and "rope_theta" in values and not values.get("rope_parameters"):
        config.rope_parameters["sliding_attention"]["rope_theta"] = values["rope_theta"]
    return config
