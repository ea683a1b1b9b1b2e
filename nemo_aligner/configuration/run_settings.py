"""The settings that determine a run's results: stored in checkpoints, and compared when a run resumes."""

import re
from collections.abc import Mapping
from dataclasses import is_dataclass
from pathlib import Path

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.algorithms.progress import NUM_PROMPTS
from nemo_aligner.algorithms.settings import RSSettings
from nemo_aligner.common.flag_names import assigned, run_folder_setting
from nemo_aligner.common.log import note
from nemo_aligner.common.precision import PRECISION, ROUNDING, is_bf16
from nemo_aligner.common.secrets import hidden
from nemo_aligner.common.settings import leaves, sections
from nemo_aligner.data.settings import DataSettings
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.settings import (
    DISTRIBUTED_OPTIMIZER_KEYS,
    TARGETS,
    LoraSettings,
    OptimizerSettings,
)
from nemo_aligner.optim.settings import kind_of
from nemo_aligner.rewards.functions.reasoning_view import UNDECIDED

# Keys of `trainer`, and keys and sections of `model`.
TRACKED_TRAINER_KEYS = ("precision", "rs.gradient_clip_val")
DROPOUTS = ("hidden_dropout", "attention_dropout", "ffn_dropout")
TRACKED_KEYS = (
    *DROPOUTS, "seed", "global_batch_size", "data.data_prefix", "data.splits_string", "data.held_out", "data.in_order",
    "data.seq_length", "data.columns", "data.system_prompt", "data.system_column", "data.assistant_turns", "optim",
    "data.chat_template_kwargs", "data.labels", "data.response_format", "data.every_turn", "peft.peft_scheme",
    "data.skip_validation_prompts", "data.added_prompt", "data.first_choice", "data.drop_last", "data.context_columns",
    *(f"rs.{name}" for name, field in RSSettings.__pydantic_fields__.items() if not field.exclude),
)  # fmt: skip
# These change how gradients and parameters are communicated; only the type of the former changes results.
UNTRACKED_KEYS = {f"model.optim.{key}" for key in DISTRIBUTED_OPTIMIZER_KEYS if key != "grad_sync_dtype"}
_ENVIRONMENT = "model.rs.environment"
_REWARD_WEIGHT = f"{_ENVIRONMENT}.reward_weight"
_OF_SCORES = re.compile(
    r"model\.data\.(response_format|columns\.answer|first_choice|held_out|splits_string)"
    r"|model\.rs\.reward.*\.(kwargs\..*|weight|target)"
)
_GRADER_LIMITS = (".token_budget", ".num_requests", ".num_processes", ".key_variable")  # they change no score
ADD_REWARD = f"{_ENVIRONMENT}.add_reward"
_DEFAULTS = {
    f"{path}.{name}": field.default
    for root, kind in (
        ("model.rs", RSSettings),
        ("model.data", DataSettings),
        ("model.optim", OptimizerSettings),
        ("model.peft.lora_tuning", LoraSettings),
    )
    for path, section in sections(kind, root)
    for name, field in section.__pydantic_fields__.items()
    if not field.is_required() and not is_dataclass(field.default)
}
# A script can build its trainer and its model without these, so a checkpoint may lack them.
_UNKNOWN_IF_ABSENT = {*(f"trainer.{key}" for key in TRACKED_TRAINER_KEYS), *(f"model.{key}" for key in DROPOUTS)}
_ABSENT = object()
_MIN_LR = "model.optim.sched.min_lr"
PRETRAINED = "pretrained_checkpoint.restore_from_path"
TARGET_MODULES = "model.peft.lora_tuning.target_modules"
# A checkpoint's optimizer state or adapters are usable only if these are unchanged.
IMMUTABLE_KEYS = (
    "model.optim.name", "model.peft.peft_scheme", TARGET_MODULES,
    "model.peft.lora_tuning.adapter_dim", "model.peft.lora_tuning.layer_selection",
)  # fmt: skip


def tracked_settings(model_cfg: DictConfig, pretrained: str | None, num_prompts: int) -> dict:
    """Dotted key -> plain value of the settings that there are, except the address of a reward server.

    Args:
        pretrained: the archive that the run started from.
        num_prompts: rows of the training set.
    """
    has_adapters = OmegaConf.select(model_cfg, "peft.peft_scheme") not in (None, "none")
    chosen = [*TRACKED_KEYS, "peft.lora_tuning"] if has_adapters else TRACKED_KEYS
    settings = {PRETRAINED: pretrained, NUM_PROMPTS: num_prompts, "model.peft.peft_scheme": "none"}
    for key in chosen:
        value = OmegaConf.select(model_cfg, key, default=_ABSENT)
        if value is not _ABSENT:
            plain = OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value
            settings.update(leaves(plain, f"model.{key}"))
    settings["model.peft.peft_scheme"] = settings["model.peft.peft_scheme"] or "none"
    if settings.get(f"{_ENVIRONMENT}.target"):
        settings.setdefault(_REWARD_WEIGHT, _DEFAULTS[_REWARD_WEIGHT])
    targets = settings.get(TARGET_MODULES)
    if targets is not None:
        settings[TARGET_MODULES] = sorted({module for target in targets for module in TARGETS[target]})
    return hidden({key: value for key, value in settings.items() if ".remote_rm." not in key})


def has_same_data(stored: dict, model_cfg: DictConfig, has_same_files: bool = False) -> bool:
    """Whether a run that resumes with the `stored` settings takes its prompts from the same files, split alike.

    Args:
        has_same_files: the caller has recognized the files by their content, so their paths do not matter.
    """
    own = tracked_settings(model_cfg, None, 0)
    keys: tuple[str, ...] = ("model.data.splits_string", "model.data.held_out")
    if not has_same_files:
        keys += ("model.data.data_prefix",)
    has_same_rows = bool(stored.get("model.data.every_turn")) == bool(own.get("model.data.every_turn"))
    return has_same_rows and all(stored.get(key) == own.get(key) for key in {**stored, **own} if key.startswith(keys))


def is_rule(key: str) -> bool:
    """Whether a dotted key is one of the settings that a run decides itself, unless they are given."""
    return key == ADD_REWARD or (key.startswith("model.rs.reward") and key.endswith(".sees") and ".kwargs." not in key)


def changed_settings(stored: dict, own: dict) -> list[str]:
    """The keys that differ between a checkpoint's settings and this run's, both from `tracked_settings`."""
    as_it_was, as_it_is = {**_DEFAULTS, **hidden(stored)}, {**_DEFAULTS, **own}
    not_compared = UNTRACKED_KEYS | (_UNKNOWN_IF_ABSENT - stored.keys())
    not_compared |= {
        key for key in filter(is_rule, {**stored, **own}) if stored.get(key) in UNDECIDED or own.get(key) in UNDECIDED
    }
    if _has_no_schedule(stored) and _has_no_schedule(own):
        not_compared |= {_MIN_LR, "model.optim.sched.max_steps"}
    return [key for key in {**stored, **own} if key not in not_compared and as_it_was.get(key) != as_it_is.get(key)]


def _has_no_schedule(settings: dict) -> bool:
    """Whether the learning rate is independent of the run's length."""
    is_flat = settings.get(_MIN_LR) == settings.get("model.optim.lr")
    return is_flat and not settings.get("model.optim.sched.warmup_ratio")


def changes_in_words(keys: list[str], stored: dict, own: dict) -> str:
    return ", ".join(f"{assigned(key, own.get(key))} (was {hidden(stored).get(key)})" for key in keys)


def check_immutable(stored: dict, own: dict, ckpt_path: str | Path) -> None:
    """Raise ConfigError if a checkpoint with the `stored` settings, if it has any, cannot continue with this run's."""
    _check_can_dither(stored, own, ckpt_path)
    if not stored:
        return
    for key in (key for key in changed_settings(stored, own) if key in IMMUTABLE_KEYS):
        raise ConfigError(
            f"{assigned(key, own.get(key))}: the checkpoint to resume from was made with {stored.get(key)} and cannot "
            f"be continued with another; set it back, or start anew in another folder ({run_folder_setting()}) "
            f"({ckpt_path})"
        )
    if is_dithered(stored) and is_bf16(own.get(PRECISION)) and not is_dithered(own):
        raise ConfigError(
            f"{assigned(ROUNDING, 'nearest')}: the checkpoint to resume from rounds stochastically, and its master "
            f"weights keep that noise; set {assigned(ROUNDING, 'stochastic')}, or start anew in another folder "
            f"({run_folder_setting()}) ({ckpt_path})"
        )


def _check_can_dither(stored: Mapping[str, object], own: Mapping[str, object], ckpt_path: str | Path) -> None:
    """Raise ConfigError if a resumed run switches to stochastic rounding although its optimizer cannot.

    Apex's dither needs remainders of zero, and a checkpoint's remainders hold the updates that rounding has lost.
    """
    optimizer = str(own.get("model.optim.name"))
    if is_dithered(own) and not is_dithered(stored) and kind_of(optimizer).stores_remainders:
        raise ConfigError(
            f"{assigned(ROUNDING, 'stochastic')}: the checkpoint to resume from does not round stochastically, and "
            f"{optimizer} cannot switch during a run; set {assigned(ROUNDING, 'nearest')}, or start anew in another "
            f"folder ({run_folder_setting()}) ({ckpt_path})"
        )


def is_dithered(settings: Mapping[str, object]) -> bool:
    """Return whether a run with these tracked settings has dithered master weights, for stochastic rounding."""
    return settings.get(ROUNDING) == "stochastic" and is_bf16(settings.get(PRECISION))


def check_resumed(state: dict, own: dict, ckpt_path: str | Path) -> None:
    """Log all settings that changed since the checkpoint was written, if it stores its settings.

    Args:
        state: state of the checkpoint at `ckpt_path`, from `read_run_state`.
        own: this run's settings, from `tracked_settings`.

    Raises:
        ConfigError: if the checkpoint cannot be continued with a changed setting.
    """
    stored = state.get("settings")
    check_immutable(stored or {}, own, ckpt_path)
    if stored is None:
        return
    if changed := changed_settings(stored, own):
        differences = changes_in_words(changed, stored, own)
        note(f"resuming {ckpt_path} with changed settings, which apply to the steps from here on: {differences}")


def has_other_reward(stored: dict, own: dict) -> bool:
    """Return whether this run's settings give other rewards or validation prompts than a checkpoint's `stored`."""
    changed = (key for key in changed_settings(stored, own) if not key.endswith(_GRADER_LIMITS))
    return any(is_rule(key) or key == _REWARD_WEIGHT or _OF_SCORES.fullmatch(key) for key in changed)
