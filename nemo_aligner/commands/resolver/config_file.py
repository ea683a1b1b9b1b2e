"""Reads and writes the file of `megatron-rs train --config`, and decides which of its settings are chosen again."""

import json
from collections.abc import Iterator
from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.commands.resolver.other_names import pointer
from nemo_aligner.common import migration
from nemo_aligner.common.literal_text import escaped
from nemo_aligner.common.log import log
from nemo_aligner.common.secrets import hidden, is_hidden
from nemo_aligner.common.settings import leaves, misspelt, plain, value_at
from nemo_aligner.common.stored_files import FORMAT_KEY, SETTINGS_FORMAT
from nemo_aligner.configuration.command_line import configuration, read_config_file
from nemo_aligner.configuration.draft import Draft, Origin
from nemo_aligner.configuration.flags import (
    DECLARED,
    LR,
    MAX_EPOCHS,
    MAX_STEPS,
    RELATIVE_LR,
    SAMPLING_PLAN,
    SPLIT,
    Flags,
)
from nemo_aligner.errors import ConfigError, one_line
from nemo_aligner.rewards.names import stored_target
from nemo_aligner.rewards.sources import LIST_SETTINGS

_AUTOMATIC = "automatic"
_AUTOMATIC_COMMENT = """
# These values were chosen automatically, and --config chooses them again for the model, data and machine.
# To set one yourself, change it above. To keep one as it is, delete its line here.
"""
_ORIGINS_COMMENT = """
# Where the values come from. All others are from the --config file, or are defaults.
"""
# The sections that the command reads before the config is validated. An optional one may be null.
_REQUIRED = (
    "trainer", "trainer.rs", "exp_manager", "pretrained_checkpoint", "model", "model.data", "model.optim", "model.rs",
)  # fmt: skip
_OPTIONAL = (
    "model.peft",
    *(
        f"model.rs.{name}"
        for name in ("reward", "environment", "accept", "retry", "selection", "generation", "training")
    ),
)
_VALIDATION_SIZES = ("model.rs.num_val_samples", "model.rs.val_rollout_micro_batch_size")
_IN_WORDS = {
    Origin.AUTOMATIC: "automatic", Origin.DERIVED: "derived", Origin.RESUMED: "resumed", Origin.IMPLIED: "implied",
    Origin.COMMAND_LINE: "command line",
}  # fmt: skip


def replaced_keys(content: dict, flags: Flags) -> list[str]:
    """Return the keys of a config file that these flags make obsolete, so that their values are chosen again.

    Raises:
        ConfigError: if the flags turn a run on prompts into a run on existing responses, or the reverse.
    """
    data_impl = value_at(content, "model.data.data_impl")
    wrong = "prompts" if data_impl == "rollouts" else "rollouts"
    if data_impl is not None and wrong in flags.given:
        raise ConfigError(
            f"--{wrong} does not fit {flags.config}, which has model.data.data_impl={data_impl}; copy the settings "
            "that you need to a new file"
        )
    return [*(key for name in sorted(flags.given) for key in DECLARED[name].replaces), *_outdated_keys(content, flags)]


def warn_of_reset_updates(content: dict, flags: Flags) -> None:
    """Warn if a config file has several optimizer updates per step, and `--batch-size` or `--keep` resets that.

    The file stores the number of updates only through `model.global_batch_size`, which these flags reset.
    """
    keys = "model.rs.num_rollout_samples", "model.rs.top_n_rollouts", "model.global_batch_size"
    prompts, kept, size = sizes = [value_at(content, key) for key in keys]
    is_reset = flags.updates is None and flags.given & {"batch_size", "keep"}
    if is_reset and all(isinstance(each, int) and each > 0 for each in sizes) and prompts * kept > size:
        updates = prompts * kept // size
        log.warning(f"{flags.config} has {updates} updates per step; to keep them, pass --updates {updates}")


def _outdated_keys(content: dict, flags: Flags) -> Iterator[str]:
    """Yield the config file's keys that were set for a dataset, reward or training method that the flags replace.

    If the file names no dataset, the keys that depend on the dataset are not yielded; likewise for reward and method.
    """
    if value_at(content, "model.data.data_prefix") and flags.given & {"prompts", "rollouts", "validation"}:
        yield from (*SPLIT, *_VALIDATION_SIZES)
    if flags.reward and _targets(content) not in (set(), set(map(stored_target, flags.reward))):
        yield from ("model.rs.accept", *SAMPLING_PLAN, "model.rs.num_val_rollouts_per_prompt", *LIST_SETTINGS)
        yield from ("model.rs.reward.num_workers", "model.rs.reward.sees", "model.rs.reward.weight")
    if flags.given & {"lora", "lora_rank"} and value_at(content, "model.peft.peft_scheme") not in (None, "lora"):
        yield from ("model.peft.lora_tuning.target_modules", LR, RELATIVE_LR, "model.optim.name")
    if flags.temperature == 0 or flags.kl_penalty:
        yield from SAMPLING_PLAN


def _targets(content: dict) -> set[str]:
    several = value_at(content, "model.rs.rewards")
    rewards = [value_at(content, "model.rs.reward"), *(several.values() if isinstance(several, dict) else ())]
    return {stored_target(target) for reward in rewards if (target := value_at(reward, "target"))}


def as_yaml(draft: Draft, hides_secrets: bool = False) -> str:
    """Return the text of a `--config` file with all settings of the run.

    The file also lists the values that were chosen automatically, and says in comments where each value comes from.
    """
    content, origins = plain(draft.values), sorted(draft.origins.items())
    if hides_secrets:
        content = hidden(content)
    entries = [_entry(content, key) for key, (origin, _) in origins if origin == Origin.AUTOMATIC]
    explained = [
        f"#   {one_line(key)}: {_IN_WORDS[origin]}{f' ({reason})' if reason else ''}\n"
        for key, (origin, reason) in origins
        if origin in _IN_WORDS
    ]
    return "".join([
        OmegaConf.to_yaml(escaped(content)), _AUTOMATIC_COMMENT,
        OmegaConf.to_yaml({_AUTOMATIC: entries, FORMAT_KEY: SETTINGS_FORMAT}), _ORIGINS_COMMENT, *explained,
    ])  # fmt: skip


def referenced_numbers(draft: Draft) -> Iterator[tuple[str, int | float]]:
    """Yield the key and the resolved value of each numeric setting that is an interpolation, such as `${a.b}`."""
    for key, value in leaves(OmegaConf.to_container(draft.values, resolve=False)):
        if str(value).startswith("${") and isinstance(number := draft[key], (int, float)):
            yield key, number


def _entry(content: dict, key: str) -> str:
    return f"{key}={json.dumps(value_at(content, key))}"


def _remove_automatic(content: dict, path: Path) -> None:
    """Remove a config file's `automatic` list from `content`, and each listed setting that the user has not edited.

    The removed settings are then chosen again. If the user has edited the number of epochs but not the number of steps,
    the step limit is turned off.
    """
    entries = content.pop(_AUTOMATIC, None) or []
    if not isinstance(entries, list) or not all(isinstance(entry, str) and "=" in entry for entry in entries):
        raise ConfigError(f"{path}: {_AUTOMATIC} must be a list of key=value, as a run writes it; restore or delete it")
    is_unedited = {(key := entry.partition("=")[0]): entry == _entry(content, key) for entry in entries}
    for key in filter(is_unedited.get, is_unedited):
        remove(content, key)
    if is_unedited.get(MAX_STEPS) and value_at(content, MAX_EPOCHS) is not None and MAX_EPOCHS in is_unedited:
        content["trainer"]["rs"]["max_steps"] = -1  # as with --epochs


def read_file(path: Path, defaults: DictConfig, keeps_automatic: bool = False) -> dict:
    """Return the settings in a `--config` file.

    Values that the file lists as chosen automatically are left out, unless the user has edited them or
    `keeps_automatic` is set. Raises ConfigError if the file's sections do not match the sections of `defaults`.
    """
    content = read_config_file(path)
    migration.upgrade_config(content, path)
    for key in (key for key, value in leaves(content) if is_hidden(value)):
        raise ConfigError(f"{path}: {key} is only a digest, because it can hold a secret; write its value there")
    environment = value_at(content, "model.rs.environment")
    if isinstance(environment, dict) and "reward_weight" in environment and _AUTOMATIC not in content:
        environment.setdefault("add_reward", True)  # as with the flag; only a run's own file lists every weight
    if keeps_automatic:
        content.pop(_AUTOMATIC, None)
    _remove_automatic(content, path)
    for key, meant in misspelt(content, map(str, defaults)):
        if key == "defaults":
            raise ConfigError(f"{path} has a Hydra defaults list; run it with examples/nlp/gpt/train_gpt_rs_actor.py")
        if meant is not None or not isinstance(content[key], dict):
            sections = f"the sections are {', '.join(map(str, defaults))}"
            raise ConfigError(f"{path}: {pointer(key) or f'{key} is not a known section; {sections}'}")
    for key in (*_REQUIRED, *_OPTIONAL):
        section = value_at(content, key, {})
        if not isinstance(section, dict) and (section is not None or key in _REQUIRED):
            raise ConfigError(f"{path}: {key} must be a section with keys")
    return content


def fill_null_sections(cfg: DictConfig) -> None:
    """Replace null optional sections with their defaults. Raises ConfigError if another section is not a mapping."""
    for key in (*_REQUIRED, *_OPTIONAL):
        section = OmegaConf.select(cfg, key)
        if section is None and key in _OPTIONAL:
            default = value_at(plain(configuration("gpt_rs_actor", [])), key)
            OmegaConf.update(cfg, key, default, merge=False, force_add=True)
        elif not isinstance(section, DictConfig):
            raise ConfigError(f"{key}={section} must be a section with keys; set single keys, as {key}.NAME=VALUE")


def remove(content: dict, key: str) -> None:
    """Remove a dotted key from the nested dict `content`, in place, with any section that this leaves empty.

    If a parent of the key is a plain value and not a section, that value is removed.
    """
    first, _, rest = key.partition(".")
    if rest and isinstance(content.get(first), dict):
        remove(content[first], rest)
        if content[first]:
            return
    content.pop(first, None)
