"""Restores a policy outside a training run, for `load_policy` and for the commands that only sample."""

from collections.abc import Sequence
from pathlib import Path
from typing import get_args

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.common.device import current_device
from nemo_aligner.common.literal_text import protected
from nemo_aligner.common.log import log
from nemo_aligner.common.override_keys import keys_of
from nemo_aligner.common.precision import O2, ROUNDING, Rounding, chosen_rounding
from nemo_aligner.common.settings import value_at
from nemo_aligner.compat.megatron.no_initialization import uninitialized_weights
from nemo_aligner.configuration.interpolations import resolve_interpolations
from nemo_aligner.convert.carried import Carried
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.distributed.launch.quiet_terminal import show_only_notes
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.nlp.gpt.lora_settings import check_whole_model
from nemo_aligner.models.nlp.gpt.lora_setup import add_adapters_
from nemo_aligner.models.nlp.gpt.megatron_gpt_rs_actor import MegatronGPTRSModel
from nemo_aligner.models.restore import load_and_override_model_config, load_checkpoint_model_config, load_from_nemo
from nemo_aligner.models.settings import PeftSettings
from nemo_aligner.optim.settings import rounding_obstacle
from nemo_aligner.run.loading.carried_settings import END_STRINGS, carried_settings, config_key
from nemo_aligner.run.loading.options import NO_OPTIONS, ModelOptions
from nemo_aligner.run.loading.pretrained import as_archive, locate
from nemo_aligner.run.machine import conversion_precision, machine_settings, policy_config
from nemo_aligner.run.memory.packs import affordable_pack
from nemo_aligner.run.memory.sizing import Sizing
from nemo_aligner.run.setup import create_trainer, init_distributed


def restore_policy(
    path: str | Path,
    overrides: Sequence[str],
    options: ModelOptions = NO_OPTIONS,
    carried: Carried | None = None,
    model_class: type[MegatronGPTRSModel] = MegatronGPTRSModel,
) -> MegatronGPTRSModel:
    """Load a policy as `load_policy` does, for a command that supplies its own lengths and prompts.

    The policy's config gets the prompt and stop strings of `carried`, unless `overrides` set their own.
    """
    show_only_notes()
    machine = machine_settings(overrides)
    machine[ROUNDING] = _default_rounding(policy_config(machine, overrides))
    path = locate(path)
    with as_archive(path, options, conversion_precision(machine)) as archive:
        check_whole_model(archive)
        machine |= context_of(load_checkpoint_model_config(str(archive)))
        cfg = policy_config(machine, overrides)
        has_ends = any(each.lstrip("+").startswith(config_key(END_STRINGS)) for each in overrides)
        settings = carried_settings({str(path): carried or Carried()}, RecordForm.of(cfg.model.data), (), has_ends)
        for name, value in settings.items():
            OmegaConf.update(cfg, config_key(name), protected(value), merge=False)
        has_seed = "model.seed" in keys_of(overrides)
        return _load(archive, cfg, model_class, has_seed)


def _default_rounding(cfg: DictConfig) -> Rounding:
    """Return "stochastic" if the precision settings allow it; otherwise warn and return "nearest".

    `model.rs.rounding` does not affect the result, but an unknown value raises ConfigError.
    """
    if (given := value_at(cfg, ROUNDING, "nearest")) not in get_args(Rounding):
        raise ConfigError(f"{ROUNDING}: {given!r} is neither stochastic nor nearest")
    if obstacle := rounding_obstacle(cfg.trainer.precision, value_at(cfg, O2)):
        log.warning(f"bf16 rounds to nearest, which loses small updates; stochastic rounding needs {obstacle}")
    return "nearest" if obstacle else chosen_rounding()


def context_of(stored: DictConfig) -> dict[str, int]:
    """Settings with which a model with the config `stored` reads texts as long as it can."""
    settings = {"model.encoder_seq_length": stored.get("max_position_embeddings", stored.encoder_seq_length)}
    scaling = stored.get("rope_scaling") or {}
    if scaling.get("rope_type") == "longrope":  # longer ones would need other factors, also for the short ones
        settings["model.data.seq_length"] = scaling["original_max_position_embeddings"]
    return settings


def _load(archive: Path, cfg: DictConfig, model_class: type[MegatronGPTRSModel], has_seed: bool) -> MegatronGPTRSModel:
    cfg.model = load_and_override_model_config(str(archive), cfg.model)
    resolve_interpolations(cfg)
    trainer = create_trainer(cfg, "rs")
    with uninitialized_weights():
        policy = load_from_nemo(model_class, cfg.model, trainer, restore_path=str(archive))
    policy.packed_passes.affordable_tokens = affordable_pack(cfg.model, Sizing.of(cfg))
    if has_seed:
        policy.randomness.follow_model_seed()
    if PeftSettings.of(cfg.model.peft, "model.peft").peft_scheme == "lora":
        add_adapters_(policy, cfg.model.peft)
    init_distributed(trainer, policy, cfg.model.get("transformer_engine", False))
    return policy.to(current_device())
