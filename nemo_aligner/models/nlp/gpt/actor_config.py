"""The actor's config: the defaults of a partial one, and the changes that a script makes to it after the build."""

import copy
from collections.abc import Mapping
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict

from nemo_aligner.errors import ConfigError
from nemo_aligner.generation.ends import check_end_strings
from nemo_aligner.generation.settings import LengthSettings, SamplingSettings
from nemo_aligner.models.nlp.gpt.inference_mode import fill_missing_keys
from nemo_aligner.models.settings import LoraSettings
from nemo_aligner.settings import misspelt, value_at

# The sections of `rs` that sampling follows, and the keys that are read only when the model is built.
_FOLLOWED = ("sampling_params", "length_params")
_FIXED = ("generation", "training", "offload_adam_states")


def fill_defaults(cfg: DictConfig) -> None:
    """Add to `cfg`, in place, what NeMo and the actor read without a default, with the values of gpt_rs_actor.yaml."""
    max_length = OmegaConf.select(cfg, "rs.length_params.max_length") or cfg.encoder_seq_length // 2
    rs = {
        "sampling_params": _defaults_of(SamplingSettings),
        "length_params": {"max_length": max_length, "min_length": int(max_length != 1)},
        "offload_adam_states": True,
        "forward_micro_batch_size": None,
    }
    peft = {"peft": {"lora_tuning": _defaults_of(LoraSettings)}} if has_lora_scheme(cfg) else {}
    _fill(cfg, {"rs": rs, **peft})
    fill_missing_keys(cfg)


def has_lora_scheme(cfg: DictConfig) -> bool:
    """Return whether the config asks for LoRA adapters."""
    return OmegaConf.select(cfg, "peft.peft_scheme") == "lora"


def _defaults_of(section: Any) -> dict[str, Any]:
    """Return the values that gpt_rs_actor.yaml has for a section's type; empty `examples` keep a field out of it."""
    fields = {name: field for name, field in section.__pydantic_fields__.items() if field.examples != []}
    return {name: field.examples[0] if field.examples else field.default for name, field in fields.items()}


def _fill(cfg: DictConfig, defaults: Mapping[str, Any]) -> None:
    with open_dict(cfg):
        for key, default in defaults.items():
            if key not in cfg or (cfg[key] is None and isinstance(default, dict)):
                cfg[key] = default
            elif isinstance(default, dict):
                _fill(cfg[key], default)


def read_rs(cfg: DictConfig, tokenizer: Any, earlier: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the parts of `cfg.rs` that the actor keeps a copy of, as plain values.

    Args:
        earlier: the result of the previous call, if the model has been built.

    Raises:
        ConfigError: for a wrong sampling parameter or length, or a change that a built model cannot follow.
    """
    values = {key: value_at(cfg.rs, key) for key in (*_FOLLOWED, *_FIXED)}
    if values == earlier:
        return values
    for key in _FIXED:
        if earlier is not None and values[key] != earlier[key]:
            raise ConfigError(f"model.rs.{key} has changed, but it is read only once; set it before loading the model")
    for key, meant in misspelt(values["sampling_params"], _defaults_of(SamplingSettings)):
        advice = f"did you mean {meant}?" if meant else f"there are {', '.join(_defaults_of(SamplingSettings))}"
        raise ConfigError(f"model.rs.sampling_params.{key} is not a known key; {advice}")
    SamplingSettings.of(values["sampling_params"], "model.rs.sampling_params")
    # A script may force the length of its responses with a min_length as large as max_length, which a run may not.
    LengthSettings.of({**values["length_params"], "min_length": 0}, "model.rs.length_params")
    check_end_strings(values["sampling_params"]["end_strings"], tokenizer, key="model.rs.sampling_params.end_strings")
    return values


def changes(earlier: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the entries of `now` that differ from `earlier`."""
    return {key: copy.deepcopy(value) for key, value in now.items() if key not in earlier or value != earlier[key]}
