"""Builds a config of transformers 5 from the keys of either major version."""

import copy
from collections.abc import Mapping
from typing import Any

from transformers import CONFIG_MAPPING, PreTrainedConfig


def build_config(model_type: str, values: Mapping[str, Any]) -> PreTrainedConfig:
    """The config class of `model_type`, called with `values`, which are not modified."""
    config = CONFIG_MAPPING[model_type](**copy.deepcopy(values))
    # Olmo3Config applies rope_theta to the full-attention layers only. Removal: when that is fixed (not in 5.27).
    if model_type == "olmo3" and "rope_theta" in values and not values.get("rope_parameters"):
        config.rope_parameters["sliding_attention"]["rope_theta"] = values["rope_theta"]
    return config
