"""What the user asks of `megatron-rs train`: a config file, flags and key=value settings, merged in that order.

Imports neither torch nor NeMo.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from huggingface_hub.utils import WeakFileLock
from omegaconf import DictConfig, OmegaConf, open_dict

from nemo_aligner.commands.config_file import (
    fill_null_sections,
    read_file,
    remove,
    replaced_keys,
    select,
    warn_of_reset_updates,
)
from nemo_aligner.commands.other_names import pointer
from nemo_aligner.commands.reward_flags import check_environment_weight, sees_of, threshold_of, weights_of
from nemo_aligner.configuration.command_line import configuration, mapping, read_config_file, reward_kwargs
from nemo_aligner.configuration.typed_text import with_escapes_read
from nemo_aligner.data.nlp.prompts import write_empty_prompts
from nemo_aligner.errors import ConfigError
from nemo_aligner.literal_text import protected
from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.names import is_majority_vote, reward_names, stored_target
from nemo_aligner.rewards.sources import function_sections
from nemo_aligner.settings import leaves
from nemo_aligner.storage.run_folder import earlier_settings, generated_prompts

# The default budget of adaptive sampling. A larger one mostly adds lucky guesses at prompts that are still too hard.
SAMPLES_PER_KEPT = 4
_NUM_EMPTY_PROMPTS = 4096

# Flags that set one key each.
_KEYS = {
    "lr": "model.optim.lr",
    "max_steps": "trainer.rs.max_steps",
    "max_minutes": "trainer.rs.max_minutes",
    "batch_size": "model.rs.num_rollout_samples",
    "kl_penalty": "model.rs.selection.kl_penalty",
    "train_on_truncated": "model.rs.selection.train_on_truncated",
    "keep": "model.rs.top_n_rollouts",
    "reward_workers": "model.rs.reward.num_workers",
    "max_length": "model.rs.length_params.max_length",
    "top_p": "model.rs.sampling_params.top_p",
    "seed": "model.seed",
    "lora_rank": "model.peft.lora_tuning.adapter_dim",
    "wandb": "exp_manager.wandb_logger_kwargs.project",
    "system_prompt": "model.data.system_prompt",
    "encoding": "model.data.encoding",
    "delimiter": "model.data.delimiter",
    "environment": "model.rs.environment.target",
    "tools": "model.rs.environment.tools",
    "environment_weight": "model.rs.environment.reward_weight",
    "max_turns": "model.rs.environment.max_turns",
    "tools_timeout": "model.rs.environment.timeout_s",
    "devices": "trainer.devices",
    "tensor_parallel": "model.tensor_model_parallel_size",
}
_NAMED_IN_MESSAGES = (
    "lr", "max_steps", "max_minutes", "batch_size", "kl_penalty", "max_length", "top_p", "seed", "lora_rank",
    "system_prompt", "encoding", "delimiter", "max_turns", "tools_timeout", "devices", "tensor_parallel",
)  # fmt: skip
_NAMES = ("model", "prompts", "rollouts", "validation", "reward", "environment", "run", "wandb")
_ADD_REWARD = "model.rs.environment.add_reward"
_OF_EACH_REWARD = {"timeout": "timeout_s", "reward_workers": "num_workers"}


@dataclass(frozen=True)
class Data:
    """Files, as `--prompts` takes them.

    Attributes:
        trained: of prompts, or with `model.data.data_impl=rollouts` of responses.
        validation: of prompts that are all held out; without any, that is a part of `trained`.
        sft_epochs: passes over the prompts in which their own answers are learned first.
        updates: optimizer steps per sampling phase; None is automatic.
    """

    trained: Sequence[str]
    validation: Sequence[str] = ()
    sft_epochs: int = 0
    updates: int | None = None


@dataclass(frozen=True)
class TrainRequest:
    """
    Attributes:
        cfg: the default configuration with the user's values; interpolations are not resolved.
        given: the keys and sections that the user has set. All others may be chosen automatically.
        model: its path, or its name on the Hugging Face hub.
        folder: the run's.
    """

    cfg: DictConfig
    given: tuple[str, ...]
    model: str
    data: Data
    folder: Path

    @property
    def has_reward(self) -> bool:
        rs = self.cfg.model.rs
        return bool(rs.reward.target or rs.rewards) or any(key.startswith("remote_rm") for key in self.given)


def train_request(model: str, flags: Mapping[str, Any], settings: Sequence[str], folder: Path) -> TrainRequest:
    """Merge what the user has given.

    Args:
        flags: the options that were given, by their parameter names.
        settings: Hydra overrides.
        folder: the run's folder, unless `flags` or the config file name one.

    Raises:
        ConfigError: one line with the flag, key or file and the fix.
    """
    typed = _typed_keys(settings)
    _check_names({"model": model, **flags})
    for advice in filter(None, map(pointer, typed)):
        raise ConfigError(advice)
    cfg = configuration("gpt_rs_actor", settings)
    fill_null_sections(cfg)
    of_flags = list(_flag_settings(flags))
    for flag, key, _ in of_flags:
        if key in typed:
            raise ConfigError(f"{_spelled(flag)} and {key} set the same thing; give one of them")
    if "updates" in flags and "model.global_batch_size" in typed:
        raise ConfigError("--updates and model.global_batch_size set the same thing; give one of them")
    of_file = read_file(flags["config"], cfg) if "config" in flags else {}
    data = _data(flags, of_file, cfg)
    folder = run_folder(flags, folder)
    if "model.global_batch_size" not in typed:
        warn_of_reset_updates(of_file, flags)
    has_weight = "environment_weight" in flags or _KEYS["environment_weight"] in typed
    for key in [*typed, *replaced_keys(of_file, flags)]:
        remove(of_file, key)
    given = [*typed, *(key for key, _ in leaves(of_file) if key), *(key for _, key, _ in of_flags)]
    if select(of_file, "model.data.data_prefix") is not None:
        given.append("model.data.data_prefix")
    with open_dict(cfg):
        cfg.merge_with(of_file)
    fill_null_sections(cfg)
    for _, key, value in of_flags:
        OmegaConf.update(cfg, key, protected(value), merge=False, force_add=True)
    for key, value in _implied_settings(flags, cfg, folder):
        if key not in given or (key not in typed and OmegaConf.select(cfg, key) is None):
            OmegaConf.update(cfg, key, value, merge=False, force_add=True)
            given.append(key)
    if has_weight and _ADD_REWARD not in typed:
        OmegaConf.update(cfg, _ADD_REWARD, True, force_add=True)
    _set_rewards(cfg, flags)
    request = TrainRequest(cfg, tuple(given), model, data, folder)
    if cfg.model.rs.environment.target and cfg.model.data.data_impl != "rollouts":
        request = _completed_by_environment(request)
    _check_inputs(request)
    targets = [reward.target or "server" for reward in function_sections(cfg.model.rs).values()]
    check_environment_weight(flags.get("environment_weight"), bool(cfg.model.rs.environment.target), targets)
    return request


def flags_by_key(flags: Mapping[str, Any], settings: Sequence[str]) -> dict[str, str]:
    """The flag that messages should name in place of each key, for `naming_flags`.

    A key that the user has typed keeps its name, and with a config file all keys do.
    """
    if "config" in flags:
        return {}
    keys = {flag: _KEYS[flag] for flag in _NAMED_IN_MESSAGES}
    keys |= {"run": "exp_manager.explicit_log_dir", "epochs": "trainer.rs.max_epochs"}
    typed = _typed_keys(settings)
    return {key: _spelled(flag) for flag, key in keys.items() if key not in typed}


def _check_names(flags: Mapping[str, Any]) -> None:
    """NeMo and other libraries read these values from the config themselves, where `${` begins an interpolation."""
    for flag in (flag for flag in _NAMES if "${" in str(flags.get(flag))):
        name = "the model" if flag == "model" else _spelled(flag)
        raise ConfigError(f"{name} is a name with ${{ in it, and flags are not interpolated; use a name without it")


def _typed_keys(settings: Sequence[str]) -> list[str]:
    return [setting.lstrip("+~").partition("=")[0] for setting in settings]


def _spelled(flag: str) -> str:
    return f"--{flag.replace('_', '-')}"


def run_folder(flags: Mapping[str, Any], default: Path) -> Path:
    """That of `--run`, or else of the config file."""
    of_file = read_config_file(flags["config"]) if "config" in flags else {}
    folder = Path(flags.get("run") or select(of_file, "exp_manager.explicit_log_dir") or default)
    if folder.name in ("", ".."):  # the files beside the folder are named after it
        raise ConfigError(f"--run {folder} has no name of its own; give a folder such as runs/NAME")
    return folder


def _completed_by_environment(request: TrainRequest) -> TrainRequest:
    """An environment may give the reward, and the task: then the prompts are empty, or there are none."""
    if not request.has_reward:
        request.cfg.model.rs.reward.target = ENVIRONMENT_REWARD
    if "model.data.allow_empty_prompts" not in request.given:
        request.cfg.model.data.allow_empty_prompts = True
    if request.data.trained:
        return request
    path = generated_prompts(request.folder)
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with WeakFileLock(f"{path}.lock"):  # other ranks do the same
            if not path.exists():
                write_empty_prompts(f"{path}.partial", _NUM_EMPTY_PROMPTS)
                Path(f"{path}.partial").rename(path)
    if path.read_bytes().count(b"\n") != _NUM_EMPTY_PROMPTS:
        raise ConfigError(f"{path} is not the run's file of empty prompts; give it as --prompts, or give another --run")
    return replace(request, data=replace(request.data, trained=[str(path)]))


def _flag_settings(flags: Mapping[str, Any]) -> Iterator[tuple[str, str, object]]:
    """Each flag with a key that it sets, and the value."""
    yield from ((flag, key, flags[flag]) for flag, key in _KEYS.items() if flag in flags)
    if "n" in flags:
        is_adaptive = "keep" in flags and not any(map(is_majority_vote, flags.get("reward", ())))
        yield "samples_per_prompt", f"model.rs.{'max' if is_adaptive else 'num'}_rollouts_per_prompt", flags["n"]
    if "min_reward" in flags:
        names = reward_names(flags["reward"]) if "reward" in flags else None
        name, threshold = threshold_of(flags["min_reward"], names)
        yield "min_reward", "model.rs.accept.at_least", threshold
        if name is not None and (names is None or _has_named_rewards(flags)):
            yield "min_reward", "model.rs.accept.reward", name
    if "epochs" in flags:
        yield "epochs", "trainer.rs.max_epochs", flags["epochs"] + flags.get("sft_epochs", 0)
    if "temperature" in flags:
        yield "temperature", "model.rs.sampling_params.use_greedy", flags["temperature"] == 0
        yield "temperature", "model.rs.sampling_params.temperature", flags["temperature"] or 1.0
    if "end" in flags:
        yield "end", "model.rs.sampling_params.end_strings", list(map(with_escapes_read, flags["end"]))
    if "columns" in flags:
        yield "columns", "model.data.columns", mapping("--columns", flags["columns"]) or None
    if "lora" in flags or "lora_rank" in flags:
        yield "lora", "model.peft.peft_scheme", "lora"
    if "wandb" in flags:
        yield "wandb", "exp_manager.create_wandb_logger", True
    if "best" in flags:
        yield "best", "exp_manager.checkpoint_callback_params.save_best_model", True


def _implied_settings(flags: Mapping[str, Any], cfg: DictConfig, folder: Path) -> Iterator[tuple[str, object]]:
    """What follows from the flags, unless the user says otherwise."""
    if "rollouts" in flags:
        yield "model.data.data_impl", "rollouts"
    if "validation" in flags and cfg.model.data.data_impl == "rollouts":
        yield "model.data.validation_impl", "jsonl"
    if "epochs" in flags:
        yield "trainer.rs.max_steps", -1
    if "keep" in flags and cfg.model.data.data_impl != "rollouts":
        yield "model.rs.accept.at_least", 1.0
        if not any(map(is_majority_vote, flags.get("reward") or [cfg.model.rs.reward.target])):
            yield "model.rs.max_rollouts_per_prompt", _budget(flags["keep"], earlier_settings(folder))


def _budget(keep: int, earlier: DictConfig | None) -> int:
    """A resumed run keeps its samples per kept response, whatever the default is today."""
    if earlier is None or not earlier.model.rs.get("max_rollouts_per_prompt"):
        return SAMPLES_PER_KEPT * keep
    return earlier.model.rs.max_rollouts_per_prompt * keep // earlier.model.rs.top_n_rollouts


def _has_named_rewards(flags: Mapping[str, Any]) -> bool:
    """Whether the flags need `model.rs.rewards`. An environment may add a second reward to a single one."""
    count, uses_name = len(flags.get("reward", ())), "weight" in flags or "=" in str(flags.get("min_reward"))
    return count > 1 or (count == 1 and "environment" in flags and uses_name)


def _set_rewards(cfg: DictConfig, flags: Mapping[str, Any]) -> None:
    rs, targets = cfg.model.rs, flags.get("reward", ())
    kwargs = reward_kwargs(flags.get("kwargs", ()), len(targets))
    weights = weights_of(flags)
    entries = {
        name: {"target": stored_target(target), **({"kwargs": protected(own)} if own else {})}
        for (name, target), own in zip(reward_names(targets).items(), kwargs, strict=True)
    }
    with open_dict(rs):
        if _has_named_rewards(flags):
            pairs = zip(entries.items(), weights or [1.0] * len(entries), strict=True)
            weighted = {name: {"weight": weight, **entry} for (name, entry), weight in pairs}
            rs.rewards = OmegaConf.merge(weighted, rs.rewards or {})
        else:
            rs.reward.merge_with(*entries.values(), *({"weight": weight} for weight in weights))
        for reward in function_sections(rs).values():
            reward.merge_with({key: flags[flag] for flag, key in _OF_EACH_REWARD.items() if flag in flags})
        functions = [reward for reward in function_sections(rs).values() if reward.target]
        for reward in (each for each in functions if "completions" in flags):
            reward.completions = flags["completions"]
        for reward, sees in zip(functions, sees_of(flags, len(functions)), strict=False):
            reward.sees = sees


def _data(flags: Mapping[str, Any], of_file: dict, cfg: DictConfig) -> Data:
    if "prompts" in flags and "rollouts" in flags:
        raise ConfigError("give either --prompts and --reward, or --rollouts")
    own = flags.get("prompts") or flags.get("rollouts")
    trained: Any = cfg.model.data.data_prefix or select(of_file, "model.data.data_prefix")
    validation = None
    if isinstance(trained, Mapping):
        trained, validation = trained.get("train"), trained.get("validation")
        section = select(of_file, "model.data") or {}
        if validation == trained and section.get("data_impl") == "rollouts" and not section.get("validation_impl"):
            validation = None  # such a run has no validation set, and repeats its training files there
    validation = flags.get("validation") or _paths(validation)
    return Data(own or _paths(trained), validation, flags.get("sft_epochs", 0), flags.get("updates"))


def _paths(files: Iterable[object] | str | None) -> list[str]:
    """Without the weights of a blend."""
    return [files] if isinstance(files, str) else [path for path in files or () if isinstance(path, str)]


def _check_inputs(request: TrainRequest) -> None:
    data, has_responses = request.data, request.cfg.model.data.data_impl == "rollouts"
    if not data.trained or not (has_responses or request.has_reward):
        raise ConfigError("give either --prompts and --reward, or --rollouts")
    rs = request.cfg.model.rs
    has_function = rs.reward.target or rs.rewards  # a saved config always has a section for a reward server
    if has_responses and (not request.has_reward if data.validation else has_function):
        raise ConfigError("with --rollouts, --validation and --reward must be given together")
    if has_responses and data.sft_epochs:
        raise ConfigError("--sft-epochs needs --prompts; with --rollouts, every step is SFT, so use --epochs")
