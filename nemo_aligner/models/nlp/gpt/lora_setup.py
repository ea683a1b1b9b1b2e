"""Adds LoRA adapters to the actor, from its config, from NeMo's `LoraPEFTConfig` or from an archive.

Each way records the adapters' settings in the actor's config, so that an archive describes the weights that it holds.
"""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from nemo.collections.nlp.modules.common.megatron.adapters.parallel_adapters import AdapterName
from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig
from omegaconf import DictConfig, OmegaConf, open_dict
from torch.nn import Parameter

from nemo_aligner.checkpoint.added_weights import ADDED_WEIGHTS_FILE, read_added_weights
from nemo_aligner.checkpoint.archive import CONFIG_FILE, opened
from nemo_aligner.common.settings import plain
from nemo_aligner.compat.nemo.adapters import add_lora_
from nemo_aligner.errors import ConfigError
from nemo_aligner.layers.adapters import LINEARS
from nemo_aligner.models.nlp.gpt.actor_config import fill_defaults, values_at
from nemo_aligner.models.nlp.gpt.lora import adapters_of, load_adapters_
from nemo_aligner.models.nlp.gpt.lora_base import check_same_base, record_base, sample_of_policy
from nemo_aligner.models.nlp.gpt.lora_settings import (
    PEFT_KEY,
    check_adapters,
    check_same_adapters,
    check_same_model,
    stored_lora_config,
)
from nemo_aligner.models.nlp.gpt.protocol import Policy
from nemo_aligner.models.nlp.gpt.state_dicts import load_added_weights_
from nemo_aligner.optim.copies import checksums

_TARGETS = {
    AdapterName.LORA_KQV_ADAPTER: "attention_qkv",
    AdapterName.LORA_DENSE_ATTENTION_ADAPTER: "attention_dense",
    AdapterName.LORA_Hto4H_ADAPTER: "mlp_fc1",
    AdapterName.LORA_MOE_Hto4H_ADAPTER: "mlp_fc1",
    AdapterName.LORA_4HtoH_ADAPTER: "mlp_fc2",
    AdapterName.LORA_MOE_4HtoH_ADAPTER: "mlp_fc2",
}
_OF_LOAD_ADAPTERS = "load_adapters"  # in messages, in place of a setting


def add_adapters_(model: Policy, peft: Mapping, follows_model_seed: bool = False) -> None:
    """Freeze the model and add the adapters that the section `peft` describes, new or from its `restore_from_path`.

    An optimizer that the model has is dropped. Collective.

    Args:
        follows_model_seed: new adapters are a function of `cfg.seed`, as in a run, and not of torch's generator.

    Raises:
        ConfigError: for settings that do not suit the model, or an archive that does not hold these adapters.
        RuntimeError: if the model has adapters already.
    """
    if model.use_peft:
        raise RuntimeError("the model has LoRA adapters already; use only one of add_adapter and init_peft, once")
    cfg = model.cfg.copy()
    with open_dict(cfg):
        cfg.peft = peft
    fill_defaults(cfg)
    model.sampler.leave()  # inference hides sequence parallelism, which the check must see
    cfg.sequence_parallel = model.cfg.sequence_parallel
    check_adapters(cfg)
    path = cfg.peft.get("restore_from_path")
    if path is not None:
        check_same_base(stored_lora_config(path), model.cfg, sample_of_policy(model), f"{PEFT_KEY}: {path}")
    model.learner.prepare_for_adapters()
    model._optimizer = None
    with open_dict(model.cfg):
        model.cfg.peft = cfg.peft
        if model.learner.is_base_trained:  # an export of the adapters must not name the untrained model as their base
            model.cfg.pop("hf_base_model", None)
    _add_to_layers(model, cfg, follows_model_seed)
    model.fixed_settings.pop("optim", None)
    model.fixed_settings |= values_at(model.cfg, ("peft.peft_scheme", "peft.lora_tuning"))
    model.setup_complete = True  # from now on, NeMo's state dicts and archives have only the adapters
    model.base_checksums = _base_checksums(model)
    record_base(model)
    if path is not None:
        _load(model, path, PEFT_KEY)


def _load(model: Policy, path: str, key: str) -> None:
    model.learner.prepare_for_loading()
    load_adapters_(model, path, key)
    with opened(path, key, only={CONFIG_FILE, ADDED_WEIGHTS_FILE}) as archive:
        load_added_weights_(model, read_added_weights(archive.folder))


def _add_to_layers(model: Policy, cfg: DictConfig, follows_model_seed: bool) -> None:
    """Call NeMo, and undo its switch to training mode and its freezing of the parameters that a subclass has added."""
    is_training = model.training
    trained = [parameter for parameter in model.learner.added.by_name().values() if parameter.requires_grad]
    with torch.inference_mode(False), model.randomness.agreed_between_replicas(follows_model_seed):
        add_lora_(model, cfg, LINEARS)
    for parameter in trained:
        parameter.requires_grad_()
    model.train(is_training)
    model.learner.follow_parameters()


def peft_section(model: Policy, peft_cfgs: Any) -> dict:
    """Return the model's section `peft`, with the settings of the argument of NeMo's `add_adapter`.

    Raises:
        ConfigError: for anything but one `LoraPEFTConfig` with fused adapters.
    """
    given = peft_cfgs if isinstance(peft_cfgs, list) else [peft_cfgs]
    if [type(each) for each in given] != [LoraPEFTConfig]:
        found = ", ".join(type(each).__name__ for each in given)
        raise ConfigError(f"add_adapter takes one LoraPEFTConfig, not {found}; other PEFT methods are not supported")
    (config,) = given
    adapters = config.get_config_dict()
    if not adapters or adapters.keys() - _TARGETS.keys():
        raise ConfigError("add_adapter needs a LoraPEFTConfig with target_modules, and with the variant nemo")
    first = next(iter(adapters.values()))
    lora = {
        "target_modules": [_TARGETS[name] for name in adapters],
        "adapter_dim": first.dim,
        "alpha": first.alpha,
        "adapter_dropout": first.dropout,
        "dropout_position": first.dropout_position,
        "column_init_method": first.column_init_method,
        "row_init_method": first.row_init_method,
        "layer_selection": plain(config.layer_selection),
        "weight_tying": config.weight_tying,
    }
    return {**plain(model.cfg.get("peft") or {}), "peft_scheme": "lora", "lora_tuning": lora}


def restore_adapters_(model: Policy, path: str, peft_cfgs: Any) -> None:
    """Load an archive's adapters. A model without any gets those of `peft_cfgs`, or with None those of the archive.

    Raises:
        ConfigError: if the archive does not hold LoRA adapters of this model, with the same layers, rank and alpha.
    """
    stored, where = stored_lora_config(path, _OF_LOAD_ADAPTERS), f"{_OF_LOAD_ADAPTERS}: {path}"
    model.sampler.leave()
    check_same_model(stored, model.cfg, where)
    check_same_base(stored, model.cfg, sample_of_policy(model), where)
    if model.use_peft:
        check_same_adapters(stored, model.cfg, where)
    else:
        peft = peft_section(model, peft_cfgs or LoraPEFTConfig(stored)) | {"restore_from_path": None}
        cfg = model.cfg.copy()
        OmegaConf.update(cfg, "peft", peft, merge=False, force_add=True)
        check_same_adapters(stored, cfg, where)
        add_adapters_(model, peft)
    _load(model, path, _OF_LOAD_ADAPTERS)


@contextlib.contextmanager
def without_adapters(model: Policy) -> Iterator[None]:
    """Switch the LoRA adapters off within the block. Raises ConfigError if the model has none."""
    if not model.use_peft:
        raise ConfigError(
            "adapters=False needs a policy with LoRA adapters (model.peft.peft_scheme=lora); without them, load the "
            "model a second time as the reference policy"
        )
    switches = [adapter.parent.adapter_cfg[adapter.name] for adapter in adapters_of(model)]
    enabled = [switch for switch in switches if switch["enabled"]]
    try:
        for switch in enabled:
            switch["enabled"] = False
        yield
    finally:
        for switch in enabled:
            switch["enabled"] = True


def check_has_adapters(model: Policy, changes_or_saves: bool) -> None:
    """Raise ConfigError if the config asks for adapters that the model lacks, and the caller's result depends on them.

    New adapters change no output, so they matter only if the caller `changes_or_saves` the weights. Such a caller also
    gets the error if the model has adapters, and another of its parameters has changed or is no longer frozen.
    """
    if model.use_peft and changes_or_saves:
        _check_base_is_frozen(model)
        _check_base_is_unchanged(model)
    scheme = OmegaConf.select(model.cfg, "peft.peft_scheme") or "none"
    if model.use_peft or scheme == "none":
        return
    is_restored = model.cfg.peft.get("restore_from_path") is not None
    if is_restored or changes_or_saves:
        setting = PEFT_KEY if is_restored else f"model.peft.peft_scheme={scheme}"
        raise ConfigError(
            f"the config has {setting}, but the model has no adapters; call "
            "model.add_adapter(LoraPEFTConfig(model.cfg)) or init_peft(model, model.cfg) first, or set "
            "model.peft.peft_scheme=none to use all weights"
        )


def _base_weights(model: Policy) -> list[tuple[str, Parameter]]:
    pairs = (pair for chunk in model.get_model_module_list() for pair in chunk.named_parameters("model"))
    return [(name, parameter) for name, parameter in pairs if ".adapter_layer." not in name]


def _base_checksums(model: Policy) -> list[int]:
    return checksums(parameter for _, parameter in _base_weights(model)).tolist()


def _check_base_is_unchanged(model: Policy) -> None:
    if not model.learner.is_exclusive and model.base_checksums != _base_checksums(model):
        raise ConfigError(
            "a base weight has changed, but a model with LoRA saves only its adapters; undo that, or edit a model "
            "without adapters, call save_to, and add the adapters then"
        )


def _check_base_is_frozen(model: Policy) -> None:
    for name, parameter in _base_weights(model):
        if parameter.requires_grad:
            raise ConfigError(
                f"{name} requires a gradient, but a model with LoRA trains and saves only its adapters; freeze it "
                "again, or train without LoRA and freeze the other parameters"
            )
