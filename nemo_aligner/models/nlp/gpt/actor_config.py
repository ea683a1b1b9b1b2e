"""The actor's config: the defaults of a partial one, and the changes that a script makes to it after the build."""

import copy
import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from nemo.collections.nlp.models.language_modeling.megatron_base_model import MegatronBaseModel
from omegaconf import DictConfig, OmegaConf, open_dict

from nemo_aligner.common.log import log
from nemo_aligner.common.secrets import hidden_in
from nemo_aligner.common.settings import check_multiple, misspelt, value_at
from nemo_aligner.compat.nemo import virtual_stages
from nemo_aligner.data.nlp.prompt_tokens import beginning_in_words
from nemo_aligner.errors import ConfigError
from nemo_aligner.generation.ends import check_end_strings
from nemo_aligner.generation.settings import LengthSettings, SamplingSettings
from nemo_aligner.models.nlp.gpt.hf_tokenizer import build_packed_tokenizer, set_end_ids
from nemo_aligner.models.nlp.gpt.inference_mode import fill_missing_keys, switch_off_O2_in_float32
from nemo_aligner.models.nlp.gpt.lora_settings import SECTION
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.models.settings import LoraSettings

# What an actor reads only when it is built.
READ_AT_BUILD = ("rs.generation", "rs.training", "rs.offload_adam_states")


def fill_defaults(cfg: DictConfig) -> None:
    """Add to `cfg`, in place, what NeMo and the actor read without a default, with the values of gpt_rs_actor.yaml."""
    max_length = OmegaConf.select(cfg, "rs.length_params.max_length") or cfg.encoder_seq_length // 2
    rs = {
        "sampling_params": _defaults_of(SamplingSettings),
        "length_params": {"max_length": max_length, "min_length": int(max_length != 1)},
        "offload_adam_states": True,
        "forward_micro_batch_size": None,
    }
    _fill(cfg, {"rs": rs, "peft": {"peft_scheme": "none", "lora_tuning": _defaults_of(LoraSettings)}})
    fill_missing_keys(cfg)


def prepared(cfg: DictConfig, world_size: int) -> DictConfig:
    """Complete and check `cfg` in place, and return the actor's own copy, which goes into checkpoints and archives."""
    if "num_layers" not in cfg:
        raise ConfigError("the config describes no model; complete it with load_and_override_model_config")
    fill_defaults(cfg)
    _check_before_build(cfg, world_size)
    switch_off_O2_in_float32(cfg)
    virtual_stages.choose_messages(cfg)
    own = copy.deepcopy(cfg)
    for name in own.rs.keys() & {"reward", "rewards", "environment"}:
        own.rs[name] = hidden_in(value_at(cfg.rs, name), f"model.rs.{name}")
    return own


def _check_before_build(cfg: DictConfig, world_size: int) -> None:
    """Raise ConfigError for mistakes that NeMo would ignore, or report in its own terms, with this many processes."""
    if cfg.peft.peft_scheme == "lora":
        LoraSettings.of(cfg.peft.lora_tuning, SECTION)
    if cfg.get("activations_checkpoint_granularity") == "full" and not cfg.get("activations_checkpoint_method"):
        raise ConfigError(
            "model.activations_checkpoint_granularity=full needs ++model.activations_checkpoint_method=uniform or "
            "block, and ++model.activations_checkpoint_num_layers=1 or more"
        )
    layout = {
        f"model.{key}": cfg.get(key) or 1 for key in ("tensor_model_parallel_size", "pipeline_model_parallel_size")
    }
    started = torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1
    check_multiple({"the number of processes": max(world_size, started)}, layout)
    sizes = {"model.micro_batch_size": cfg.micro_batch_size, "replicas": world_size // math.prod(layout.values()) or 1}
    check_multiple({"model.global_batch_size": cfg.global_batch_size}, sizes)


def build_tokenizer(policy: Policy) -> None:
    """Give the policy its tokenizer, and check the settings that depend on it before NeMo builds the layers."""
    if policy.cfg.tokenizer.get("files") is None:
        MegatronBaseModel._build_tokenizer(policy)
    else:
        policy.tokenizer = build_packed_tokenizer(policy)
    set_end_ids(policy.tokenizer, policy.cfg)
    log.info(beginning_in_words(policy.tokenizer))
    read_rs(policy.cfg, policy.tokenizer)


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


def values_at(cfg: DictConfig, keys: Iterable[str]) -> dict[str, Any]:
    """Return plain copies of the settings with these dotted keys."""
    return {key: value_at(cfg, key) for key in keys}


def check_unchanged(cfg: DictConfig, as_read: Mapping[str, Any]) -> None:
    """Raise ConfigError if a setting differs from `as_read`, an earlier result of `values_at`."""
    for key in (key for key, value in as_read.items() if value_at(cfg, key) != value):
        advice = "set the rate in the optimizer's param_groups" if key == "optim" else "set it before loading the model"
        raise ConfigError(f"model.{key} has changed, but it is read only once; {advice}")


def read_rs(cfg: DictConfig, tokenizer: Any) -> dict[str, Any]:
    """Return plain copies of `sampling_params` and `length_params` in `cfg.rs`.

    Raises:
        ConfigError: for a wrong key or value.
    """
    values = values_at(cfg.rs, ("sampling_params", "length_params"))
    for key, meant in misspelt(values["sampling_params"], _defaults_of(SamplingSettings)):
        advice = f"did you mean {meant}?" if meant else f"there are {', '.join(_defaults_of(SamplingSettings))}"
        raise ConfigError(f"model.rs.sampling_params.{key} is not a known key; {advice}")
    SamplingSettings.of(values["sampling_params"], "model.rs.sampling_params")
    # A script may force the length of its responses with a min_length as large as max_length, which a run may not.
    LengthSettings.of({**values["length_params"], "min_length": 0}, "model.rs.length_params")
    check_end_strings(values["sampling_params"]["end_strings"], tokenizer, key="model.rs.sampling_params.end_strings")
    return values


class SectionView(dict):
    """A section of the config as a plain dict, as NeMo-Aligner's actor has them. Setting a key changes the config.

    Args:
        changes: what replaces some of the section's values at the moment.
    """

    def __init__(self, section: DictConfig, changes: Mapping[str, Any]):
        values: Any = OmegaConf.to_container(section, resolve=True)
        super().__init__(values, **changes)
        self._section = section

    def __setitem__(self, key: str, value: Any) -> None:
        super().__setitem__(key, value)
        with open_dict(self._section):
            self._section[key] = value

    def update(self, *args: Any, **kwargs: Any) -> None:
        for key, value in dict(*args, **kwargs).items():
            self[key] = value

    def __reduce__(self) -> tuple:
        return dict, (dict(self),)  # a copy is not tied to the config


class SectionAttribute:
    """The policy's attribute for `rs.sampling_params` or `rs.length_params`, whose only store is the config."""

    def __init__(self, name: str):
        self._name = name

    def __get__(self, policy: Policy | None, owner: type | None = None) -> Any:
        if policy is None:
            return self
        changes = policy.sampler.changes
        if self._name == "sampling_params":
            return SectionView(policy.cfg.rs.sampling_params, changes.get("params", {}))
        lengths = {key: changes[key] for key in ("max_length", "min_length") if key in changes}
        return SectionView(policy.cfg.rs.length_params, lengths)

    def __set__(self, policy: Policy, values: Mapping[str, Any]) -> None:
        policy.cfg.rs[self._name] = dict(values)
