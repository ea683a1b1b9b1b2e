"""The file of `megatron-rs train --config`, and which of its settings are chosen again."""

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.commands.other_names import pointer
from nemo_aligner.configuration.command_line import configuration, read_config_file
from nemo_aligner.errors import ConfigError
from nemo_aligner.literal_text import escaped
from nemo_aligner.rewards.names import stored_target
from nemo_aligner.settings import misspelt
from nemo_aligner.terminal import console

_AUTOMATIC = "automatic"
_AUTOMATIC_COMMENT = """
# These values were chosen automatically, and --config chooses them again for the model, data and machine.
# To set one yourself, change it above. To keep one as it is, delete its line here.
"""
# The sections that the command reads before the config is validated. An optional one may be null.
_REQUIRED = (
    "trainer", "trainer.rs", "exp_manager", "pretrained_checkpoint", "model", "model.data", "model.optim", "model.rs",
)  # fmt: skip
_OPTIONAL = (
    "model.peft",
    *(f"model.rs.{name}" for name in ("reward", "environment", "accept", "selection", "generation", "training")),
)
_BATCHES = ("model.global_batch_size", "model.rs.rollout_micro_batch_size")
_MAX_STEPS, _MAX_EPOCHS = "trainer.rs.max_steps", "trainer.rs.max_epochs"
_BUDGET = "model.rs.max_rollouts_per_prompt"
_FILES = ("model.data.data_prefix", "model.data.data_impl", "model.data.validation_impl")
_SPLIT = ("model.data.held_out", "model.data.splits_string")
_VALIDATION_SIZES = ("model.rs.num_val_samples", "model.rs.val_rollout_micro_batch_size")
_REPLACED_BY = {
    "prompts": _FILES,
    "rollouts": _FILES,
    "validation": ("model.data.data_prefix", "model.data.validation_impl", *_SPLIT),
    "reward": ("model.rs.reward.target", "model.rs.reward.kwargs", "model.rs.rewards"),
    "batch_size": (*_BATCHES, _MAX_EPOCHS),
    "updates": ("model.global_batch_size",),
    "keep": (*_BATCHES, _BUDGET),
    "n": (_BUDGET,),
    "max_steps": (_MAX_EPOCHS,),
    "epochs": (_MAX_STEPS,),
    "sft_epochs": ("model.rs.sft_steps", _MAX_EPOCHS),
    "columns": ("model.data.columns",),
}


def replaced_keys(content: dict, flags: Mapping[str, Any]) -> list[str]:
    """The keys of a config file that no longer fit, given these flags; their values are chosen again.

    Raises:
        ConfigError: if the flags turn a run on prompts into a run on existing responses, or the reverse.
    """
    data_impl = select(content, "model.data.data_impl")
    wrong = "prompts" if data_impl == "rollouts" else "rollouts"
    if data_impl is not None and wrong in flags:
        raise ConfigError(
            f"--{wrong} does not fit {flags['config']}, which has model.data.data_impl={data_impl}; copy the settings "
            "that you need to a new file"
        )
    return [*(key for flag in flags for key in _REPLACED_BY.get(flag, ())), *_outdated_keys(content, flags)]


def warn_of_reset_updates(content: dict, flags: Mapping[str, Any]) -> None:
    """Warn if `--batch-size` or `--keep` discards a config file's several updates per step.

    The file stores them as `model.global_batch_size`, which these flags reset.
    """
    keys = "model.rs.num_rollout_samples", "model.rs.top_n_rollouts", "model.global_batch_size"
    prompts, kept, size = sizes = [select(content, key) for key in keys]
    is_reset = "updates" not in flags and flags.keys() & {"batch_size", "keep"}
    if is_reset and all(isinstance(each, int) and each > 0 for each in sizes) and prompts * kept > size:
        updates = prompts * kept // size
        console.print(
            f"warning: {flags['config']} has {updates} updates per step; to keep them, pass --updates {updates}"
        )


def _outdated_keys(content: dict, flags: Mapping[str, Any]) -> Iterator[str]:
    """Keys that were set for the file's own data, reward or training method. A file that names none keeps them."""
    if select(content, "model.data.data_prefix") and flags.keys() & {"prompts", "rollouts", "validation"}:
        yield from (*_SPLIT, *_VALIDATION_SIZES)
    if "reward" in flags and _targets(content) not in (set(), set(map(stored_target, flags["reward"]))):
        yield from ("model.rs.accept", _BUDGET, "model.rs.reward.num_workers", "model.rs.num_val_rollouts_per_prompt")
        yield from ("model.rs.reward.sees", "model.rs.reward.weight")
    if flags.keys() & {"lora", "lora_rank"} and select(content, "model.peft.peft_scheme") not in (None, "lora"):
        yield from ("model.peft.lora_tuning.target_modules", "model.optim.lr", "model.optim.name")
    if flags.get("temperature") == 0 or flags.get("kl_penalty"):
        yield _BUDGET


def _targets(content: dict) -> set[str]:
    several = select(content, "model.rs.rewards")
    rewards = [select(content, "model.rs.reward"), *(several.values() if isinstance(several, dict) else ())]
    return {stored_target(target) for reward in rewards if (target := select(reward, "target"))}


def as_yaml(cfg: DictConfig, automatic: Iterable[str]) -> str:
    """A file for `--config` with all settings, and a list of those that the user has not chosen."""
    content = OmegaConf.to_container(cfg)
    entries = [_entry(content, key) for key in sorted(automatic)]
    return OmegaConf.to_yaml(escaped(content)) + _AUTOMATIC_COMMENT + OmegaConf.to_yaml({_AUTOMATIC: entries})


def _entry(content: object, key: str) -> str:
    return f"{key}={json.dumps(select(content, key))}"


def _remove_automatic(content: dict, path: Path) -> None:
    """Remove the values that are listed as automatic and have not been edited since."""
    entries = content.pop(_AUTOMATIC, None) or []
    if not isinstance(entries, list) or not all(isinstance(entry, str) and "=" in entry for entry in entries):
        raise ConfigError(f"{path}: {_AUTOMATIC} must be a list of key=value, as a run writes it; restore or delete it")
    is_unedited = {(key := entry.partition("=")[0]): entry == _entry(content, key) for entry in entries}
    for key in filter(is_unedited.get, is_unedited):
        remove(content, key)
    if is_unedited.get(_MAX_STEPS) and select(content, _MAX_EPOCHS) is not None and _MAX_EPOCHS in is_unedited:
        content["trainer"]["rs"]["max_steps"] = -1  # as with --epochs


def _keep_meaning(content: dict) -> None:
    """Spell out the rules of the release that has saved the file, in which it has no keys for them."""
    environment = select(content, "model.rs.environment")
    if not isinstance(environment, dict) or "reward_weight" not in environment or "add_reward" in environment:
        return
    is_saved = "num_at_once" in environment and "first_timeout_s" in environment
    is_of_0_5 = is_saved and select(content, "model.rs.generation.speculative_samples") is not None
    if is_of_0_5 or _AUTOMATIC not in content:
        environment["add_reward"] = "auto_0.5" if is_of_0_5 else True
    several = select(content, "model.rs.rewards")
    rewards = several.values() if isinstance(several, dict) else [select(content, "model.rs.reward")]
    for reward in (each for each in rewards if is_saved and select(each, "target")):
        reward.setdefault("sees", "auto_0.5" if is_of_0_5 else "full")


def read_file(path: Path, defaults: DictConfig) -> dict:
    """The settings that the user has chosen. Raises ConfigError if the sections are not those of `defaults`."""
    content = read_config_file(path)
    _keep_meaning(content)
    _remove_automatic(content, path)
    for key, meant in misspelt(content, map(str, defaults)):
        if key == "defaults":
            raise ConfigError(f"{path} has a Hydra defaults list; run it with examples/nlp/gpt/train_gpt_rs_actor.py")
        if meant is not None or not isinstance(content[key], dict):
            sections = f"the sections are {', '.join(map(str, defaults))}"
            raise ConfigError(f"{path}: {pointer(key) or f'{key} is not a known section; {sections}'}")
    for key in (*_REQUIRED, *_OPTIONAL):
        section = select(content, key, {})
        if not isinstance(section, dict) and (section is not None or key in _REQUIRED):
            raise ConfigError(f"{path}: {key} must be a section with keys")
    return content


def fill_null_sections(cfg: DictConfig) -> None:
    """Replace null optional sections with their defaults. Raises ConfigError if another section is not a mapping."""
    for key in (*_REQUIRED, *_OPTIONAL):
        section = OmegaConf.select(cfg, key)
        if section is None and key in _OPTIONAL:
            default = select(OmegaConf.to_container(configuration("gpt_rs_actor", [])), key)
            OmegaConf.update(cfg, key, default, merge=False, force_add=True)
        elif not isinstance(section, DictConfig):
            raise ConfigError(f"{key}={section} must be a section with keys; set single keys, as {key}.NAME=VALUE")


def select(content: Any, key: str, default: object = None) -> Any:
    """The value at a dotted key."""
    for name in key.split("."):
        content = content.get(name, default) if isinstance(content, dict) else default
    return content


def remove(content: dict, key: str) -> None:
    """Remove a dotted key, or the value that stands where one of its sections would be."""
    first, _, rest = key.partition(".")
    if rest and isinstance(content.get(first), dict):
        remove(content[first], rest)
        if content[first]:
            return
    content.pop(first, None)
