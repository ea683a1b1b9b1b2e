"""What a resumed run takes over from its checkpoint: the settings that its command does not give.

A default may be another one than it was when the run began, or the command may have been shortened since.
"""

import copy
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from nemo_aligner.algorithms.progress import NUM_PROMPTS
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_run_state
from nemo_aligner.configuration.command_line import CONFIGS
from nemo_aligner.configuration.resumed_rules import resumed_rules
from nemo_aligner.configuration.run_settings import (
    ADD_REWARD,
    PRETRAINED,
    UNTRACKED_KEYS,
    is_rule,
    with_implicit_settings,
)
from nemo_aligner.configuration.stored_code import check_stored_setting
from nemo_aligner.log import log
from nemo_aligner.settings import leaves

# The length of a schedule follows from that of the run.
_OF_EACH_START = {PRETRAINED, NUM_PROMPTS, "model.optim.sched.max_steps", *UNTRACKED_KEYS}
# Whoever gives one of these says where all rewards come from.
_REWARDS = ("model.rs.reward.target", "model.rs.rewards", "remote_rm")


def continue_settings(cfg: DictConfig, given: Sequence[str] | None = None) -> list[str]:
    """Set what determines a run's results, and is not given, as the checkpoint has it that `cfg` resumes from.

    Call it before interpolations are resolved: one that the checkpoint's value fits stays, so that it follows settings
    that are given.

    Args:
        cfg: the whole configuration, changed in place.
        given: keys and sections that the user has set. None asks Hydra; without it, all of `cfg` counts as given.

    Returns:
        The keys that the checkpoint has set.
    """
    if given is None and _is_weight_overridden() and OmegaConf.select(cfg, ADD_REWARD) is None:
        _set(cfg, ADD_REWARD, True)
    given = _given_to_hydra() if given is None else given
    checkpoint = checkpoint_to_resume(cfg)
    if checkpoint is None:
        return []
    changed = [] if given is None else _continue_unless_given(cfg, given, checkpoint)
    for key, value in resumed_rules(cfg, checkpoint).items():
        check_stored_setting(key, value, checkpoint)
        _set(cfg, key, value)
    return changed


def _continue_unless_given(cfg: DictConfig, given: Sequence[str], checkpoint: Path) -> list[str]:
    stored = with_implicit_settings(read_run_state(checkpoint).get("settings") or {})
    if any(key.startswith(_REWARDS) for key in given):
        given = [*given, "model.rs.reward", "model.rs.rewards"]
    sections = tuple(f"{key}." for key in given)
    wanted = {key: value for key, value in stored.items() if key not in _OF_EACH_START and not is_rule(key)}
    as_it_was = copy.deepcopy(cfg)
    for key, value in wanted.items():
        if not _is_interpolation(cfg, key):
            _set(as_it_was, key, value)
    changed = []
    for key, value in wanted.items():
        if (
            not f"{key}.".startswith(sections)
            and _value(as_it_was if _is_interpolation(cfg, key) else cfg, key) != value
        ):
            check_stored_setting(key, value, checkpoint)
            _set(cfg, key, value)
            changed.append(key)
    if changed:
        values = ", ".join(f"{key}={wanted[key]}" for key in changed)
        log.info(f"resuming {checkpoint} with its settings, as the command does not give them: {values}")
    return changed


def _is_weight_overridden() -> bool:
    """Whether a script's command line has the environment's weight; a copy of the default config has it, too."""
    overrides = HydraConfig.get().overrides.task if HydraConfig.initialized() else ()
    return any(override.lstrip("+").startswith("model.rs.environment.reward_weight=") for override in overrides)


def _given_to_hydra() -> list[str] | None:
    """Keys of the command line's overrides, and of a configuration file that is not one of this library's."""
    if not HydraConfig.initialized():
        return None
    hydra = HydraConfig.get()
    keys = [override.lstrip("+~").partition("=")[0] for override in hydra.overrides.task]
    for source in hydra.runtime.config_sources:
        path = Path(source.path, f"{hydra.job.config_name}.yaml".replace(".yaml.yaml", ".yaml"))
        if source.provider == "main" and path.is_file() and not _is_ours(path):
            keys += _keys(OmegaConf.to_container(OmegaConf.load(path), resolve=False))
    return keys


def _is_ours(path: Path) -> bool:
    ours = CONFIGS / path.name
    return ours.is_file() and ours.read_bytes() == path.read_bytes()


def _keys(content: dict) -> Iterable[str]:
    return (key for key, _ in leaves(content))


def checkpoint_to_resume(cfg: DictConfig) -> Path | None:
    """As NeMo's exp_manager will choose it."""
    manager, newest = cfg.get("exp_manager") or {}, None
    if manager.get("resume_if_exists"):
        folder = OmegaConf.select(manager, "checkpoint_callback_params.dirpath")
        newest = newest_complete_checkpoint(folder or _log_dir(manager) / "checkpoints", settles=False)
    chosen = manager.get("resume_from_checkpoint")
    return Path(chosen) if newest is None and chosen is not None else newest


def _log_dir(manager: DictConfig) -> Path:
    if manager.get("explicit_log_dir") is not None:
        return Path(manager.explicit_log_dir)
    folder = Path(manager.get("exp_dir") or "nemo_experiments", manager.get("name") or "default")
    return folder / (manager.get("version") or os.environ.get("NEMO_EXPM_VERSION") or "")


def _is_interpolation(cfg: DictConfig, key: str) -> bool:
    section, _, name = key.rpartition(".")
    holder = _value(cfg, section)
    return OmegaConf.is_dict(holder) and name in holder and OmegaConf.is_interpolation(holder, name)


def _value(cfg: DictConfig, key: str) -> object:
    """Of the key, as a plain one; None if it has none."""
    try:
        value = OmegaConf.select(cfg, key)
        return OmegaConf.to_container(value, resolve=True) if OmegaConf.is_list(value) else value
    except OmegaConfBaseException:  # what it refers to is not set
        return None


def _set(cfg: DictConfig, key: str, value: object) -> None:
    OmegaConf.update(cfg, key, value, merge=False, force_add=True)
