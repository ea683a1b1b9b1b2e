"""What a resumed run takes over from its checkpoint: the settings that its command does not give.

A default may be another one than it was when the run began, or the command may have been shortened since.
"""

import copy
import os
from collections.abc import Sequence
from pathlib import Path

from hydra.core.hydra_config import HydraConfig
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from nemo_aligner.algorithms.progress import NUM_PROMPTS
from nemo_aligner.checkpoint.resuming import newest_complete_checkpoint, read_run_state
from nemo_aligner.common.log import log
from nemo_aligner.common.secrets import is_hidden
from nemo_aligner.common.settings import leaves
from nemo_aligner.configuration.command_line import CONFIGS
from nemo_aligner.configuration.draft import Draft, Origin
from nemo_aligner.configuration.resumed_rules import resumed_rules
from nemo_aligner.configuration.run_settings import (
    ADD_REWARD,
    PRETRAINED,
    UNTRACKED_KEYS,
    is_rule,
)
from nemo_aligner.configuration.stored_code import check_stored_setting
from nemo_aligner.errors import ConfigError

# The length of a schedule follows from that of the run.
_OF_EACH_START = {PRETRAINED, NUM_PROMPTS, "model.optim.sched.max_steps", *UNTRACKED_KEYS}
# Whoever gives one of these says where all rewards come from.
_REWARDS = ("model.rs.reward.target", "model.rs.rewards", "remote_rm")
AS_BEFORE = "as in the resumed run"


def resume(draft: Draft, own_keys: Sequence[str] = ()) -> list[str]:
    """Set what determines a run's results, and is not given, as the checkpoint has it that the draft resumes from.

    Call it before interpolations are resolved: one that the checkpoint's value fits stays, so that it follows settings
    that are given.

    Args:
        own_keys: keys and sections that never come from the checkpoint.

    Returns:
        The keys that the checkpoint has changed, apart from the rules.
    """
    checkpoint = checkpoint_to_resume(draft.values)
    if checkpoint is None:
        return []
    stored = read_run_state(checkpoint).get("settings")
    if stored is None:
        return []
    changed = _take_stored(draft, own_keys, stored, checkpoint)
    for key, value in resumed_rules(draft.values, stored, checkpoint).items():
        check_stored_setting(key, value, checkpoint)
        # A new run from the saved config decides these rules again.
        origin = Origin.AUTOMATIC if is_rule(key) else Origin.RESUMED
        draft.overwrite(key, value, origin, AS_BEFORE)
    return changed


def _take_stored(draft: Draft, own_keys: Sequence[str], stored: dict, checkpoint: Path) -> list[str]:
    if any(key.startswith(_REWARDS) for key in (*draft.given_keys, *own_keys)):
        own_keys = [*own_keys, "model.rs.reward", "model.rs.rewards"]
    cfg, sections = draft.values, tuple(f"{key}." for key in own_keys)
    wanted = {key: value for key, value in stored.items() if key not in _OF_EACH_START and not is_rule(key)}
    open_keys = [key for key in wanted if not (draft.is_given(key) or f"{key}.".startswith(sections))]
    if not open_keys:
        return []
    as_it_was, changed = copy.deepcopy(cfg), []
    for key, value in wanted.items():
        if not _is_interpolation(cfg, key):
            OmegaConf.update(as_it_was, key, value, merge=False, force_add=True)
    for key in open_keys:
        if _value(as_it_was if _is_interpolation(cfg, key) else cfg, key) != wanted[key]:
            if is_hidden(wanted[key]):
                raise ConfigError(
                    f"{checkpoint} does not store {key}, as it can hold a secret; give it again with its reward or tool"
                )
            check_stored_setting(key, wanted[key], checkpoint)
            draft.set(key, wanted[key], Origin.RESUMED, AS_BEFORE)
            changed.append(key)
    if changed:
        values = ", ".join(f"{key}={wanted[key]}" for key in changed)
        log.info(f"resuming {checkpoint} with its settings, as the command does not give them: {values}")
    return changed


def draft_of_script(cfg: DictConfig) -> Draft:
    """A draft that changes `cfg` in place, with the origins that Hydra knows. Without Hydra, all of `cfg` is given."""
    draft = Draft(cfg)
    if not HydraConfig.initialized():
        draft.mark([""], Origin.FILE)
        return draft
    hydra = HydraConfig.get()
    for source in hydra.runtime.config_sources:
        path = Path(source.path, f"{hydra.job.config_name}.yaml".replace(".yaml.yaml", ".yaml"))
        if source.provider == "main" and path.is_file() and not _is_ours(path):
            draft.mark((key for key, _ in leaves(OmegaConf.to_container(OmegaConf.load(path)))), Origin.FILE)
    draft.mark((override.lstrip("+~").partition("=")[0] for override in hydra.overrides.task), Origin.COMMAND_LINE)
    # Only on the command line, as a copy of the default config has the weight too.
    has_weight = any(
        each.lstrip("+").startswith("model.rs.environment.reward_weight=") for each in hydra.overrides.task
    )
    if has_weight and draft[ADD_REWARD] is None:
        draft.overwrite(ADD_REWARD, True, Origin.IMPLIED)
    return draft


def _is_ours(path: Path) -> bool:
    ours = CONFIGS / path.name
    return ours.is_file() and ours.read_bytes() == path.read_bytes()


def checkpoint_to_resume(cfg: DictConfig) -> Path | None:
    """As NeMo's exp_manager will choose it."""
    manager, newest = cfg.get("exp_manager") or DictConfig({}), None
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
    return isinstance(holder, DictConfig) and name in holder and OmegaConf.is_interpolation(holder, name)


def _value(cfg: DictConfig, key: str) -> object:
    """Of the key, as a plain one; None if it has none."""
    try:
        value = OmegaConf.select(cfg, key)
        return OmegaConf.to_container(value, resolve=True) if OmegaConf.is_list(value) else value
    except OmegaConfBaseException:  # what it refers to is not set
        return None
