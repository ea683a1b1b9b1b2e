"""Checks of `model.peft` before any model is loaded."""

from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.checkpoint.archive import CONFIG_FILE, opened
from nemo_aligner.common.settings import check_multiple, check_needs
from nemo_aligner.compat.nemo import virtual_stages
from nemo_aligner.errors import ConfigError, naming
from nemo_aligner.models.settings import LoraSettings, ModelSettings, PeftSettings

PEFT_KEY = "model.peft.restore_from_path"
SECTION = "model.peft.lora_tuning"
LORA = "model.peft.peft_scheme=lora"


def check_peft(cfg: DictConfig) -> None:
    """Refuse a resolved configuration whose adapters could not be built, trained or restored.

    Raises:
        ConfigError: one line with the key, its value and the fix.
    """
    check_adapters(cfg.model)


def check_adapters(model: DictConfig) -> None:
    """Do the checks of `check_peft` on the config's section `model`."""
    peft = PeftSettings.of(model.get("peft"), "model.peft")
    if peft.peft_scheme != "lora":
        return
    lora = LoraSettings.of(model.peft.get("lora_tuning"), SECTION)
    _check_model(lora, model)
    tensor_size = ModelSettings.view(model).tensor_model_parallel_size
    is_split = tensor_size > 1 and ModelSettings.view(model).sequence_parallel
    has_parallel_experts = (ModelSettings.view(model).expert_model_parallel_size or 1) > 1
    check_needs(
        # frozen weights are most of what such a run holds, and rollouts need those of all experts
        (LORA, True, "++model.expert_model_parallel_size=1; it would save no memory", not has_parallel_experts),
        (LORA, True, "mcore_distributed_optim or fused_adam", model.optim.name != "distributed_fused_adam"),
        (LORA, True, "model.sequence_parallel=False", not is_split),
        (LORA, True, "model.perform_initialization=True", model.get("perform_initialization") is not False),
    )
    heads = {"model.num_attention_heads": model.get("num_attention_heads") or 0}  # no rank can make up for these
    for size in (heads, {f"{SECTION}.adapter_dim": lora.adapter_dim}):
        check_multiple(size, {"model.tensor_model_parallel_size": tensor_size})
    _check_stages(lora, model)
    if peft.restore_from_path is not None:
        check_same_adapters(stored_lora_config(peft.restore_from_path), model, f"{PEFT_KEY}: {peft.restore_from_path}")


def _check_model(lora: LoraSettings, model: DictConfig) -> None:
    """Refuse adapters that NeMo cannot build for the model."""
    beyond = [number for number in lora.layer_selection or () if number > model.num_layers]
    activation = str(model.get("activation"))
    is_wrong = "mlp_fc1" in lora.shapes["target_modules"] and activation in ("swiglu", "geglu", "reglu")
    check_needs(
        (f"{SECTION}.layer_selection={beyond}", beyond, f"a model of more than {model.num_layers} layers", False),
        (f"{LORA} for mlp_fc1", is_wrong, f"++model.activation=fast-{activation}, which computes the same", False),
    )


def stored_lora_config(path: str, key: str = PEFT_KEY) -> DictConfig:
    """The model config in an archive of adapters.

    Raises:
        ConfigError: naming `key` and the archive, if it holds something else.
    """
    with opened(path, key, only={CONFIG_FILE}) as archive:
        cfg = archive.config()
        with naming(archive.where):
            check_is_lora(cfg)
    return cfg


def holds_adapters(path: str | Path) -> bool:
    """Whether a complete archive is one of adapters alone."""
    with opened(path, "--input", only={CONFIG_FILE}) as archive:
        return _names_a_scheme(archive.config())


def _names_a_scheme(stored: DictConfig) -> bool:
    return (OmegaConf.select(stored, "peft.peft_scheme") or "none") != "none"


def check_whole_model(path: Path) -> None:
    """Raise ConfigError if an archive has only the adapters that a LoRA run or policy has saved."""
    with opened(path, only={CONFIG_FILE}) as archive:
        cfg = archive.config()
    # Other tools' archives may have merged weights and still name the scheme; ours have the section `rs`.
    if "rs" in cfg and _names_a_scheme(cfg):
        run = f"give the run's folder {path.parents[1]}, or " if path.parent.name == "checkpoints" else ""
        raise ConfigError(
            f"{path} has only LoRA adapters; {run}merge them first: megatron-rs convert BASE.nemo merged --lora {path}"
        )


def stored_lora_settings(path: str, key: str = PEFT_KEY) -> LoraSettings:
    """The section `lora_tuning` in an archive of adapters. Raises ConfigError as `stored_lora_config` does."""
    return _stored(stored_lora_config(path, key))


def check_is_lora(cfg: DictConfig) -> None:
    """Refuse the stored config of anything but LoRA adapters.

    Raises:
        ConfigError: naming the scheme found.
    """
    scheme = OmegaConf.select(cfg, "peft.peft_scheme") or "none"
    if scheme != "lora":
        raise ConfigError(f"it does not hold LoRA adapters (its peft.peft_scheme is {scheme})")
    _check_model(_stored(cfg), cfg)


def _stored(cfg: DictConfig) -> LoraSettings:
    """The settings of stored adapters, which another version of NeMo may have written with more keys."""
    lora = cfg.peft.get("lora_tuning") or {}
    return LoraSettings.of({key: lora[key] for key in LoraSettings.__pydantic_fields__ if key in lora}, SECTION)


def check_same_model(stored: DictConfig, model: DictConfig, where: str) -> None:
    """Refuse adapters that were made for a model of different sizes.

    Raises:
        ConfigError: naming the key and both values.
    """
    sizes = "num_layers", "hidden_size", "ffn_hidden_size", "num_attention_heads", "num_query_groups", "num_moe_experts"
    for key in sizes:
        if stored.get(key) != model.get(key):
            raise ConfigError(
                f"{where}: its adapters are of a model with {key}={stored.get(key)}, not {model.get(key)}"
            )


def check_same_adapters(stored: DictConfig, model: DictConfig, where: str) -> None:
    """Raise ConfigError unless the stored adapters have the model sizes, layers, rank and alpha of `model`."""
    check_same_model(stored, model, where)
    ours = _stored(model).shapes
    for key, value in _stored(stored).shapes.items():
        if ours[key] != value:
            raise ConfigError(
                f"{where}: it was trained with lora_tuning.{key}={value}; set {SECTION}.{key} to that, not {ours[key]}"
            )


def _check_stages(lora: LoraSettings, model: DictConfig) -> None:
    selected = lora.layer_selection or range(1, model.num_layers + 1)
    num_chunks = ModelSettings.view(model).pipeline_model_parallel_size * virtual_stages.count(model)
    chunks = {(number - 1) * num_chunks // model.num_layers for number in selected}
    key, need = f"{SECTION}.layer_selection={list(selected)}", f"a layer in each of the {num_chunks} pipeline stages"
    check_needs((key, True, need, len(chunks) == num_chunks))
