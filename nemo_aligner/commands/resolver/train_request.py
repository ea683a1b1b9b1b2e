"""Collects the user's input to `megatron-rs train`: config file, flags and key=value settings, with their origins.

Imports neither torch nor NeMo.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from huggingface_hub.utils import WeakFileLock
from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import UnsupportedValueType

from nemo_aligner.commands.resolver.config_file import (
    fill_null_sections,
    read_file,
    remove,
    replaced_keys,
    warn_of_reset_updates,
)
from nemo_aligner.commands.resolver.offline_request import form_of
from nemo_aligner.commands.resolver.other_names import pointer
from nemo_aligner.commands.resolver.response_format import schema_of, schema_of_jobs
from nemo_aligner.commands.resolver.reward_flags import (
    check_environment_weight,
    check_single_reward,
    declared_rewards,
    implied_limits,
    ranks_by_sum,
    reward_options,
    threshold_of,
)
from nemo_aligner.common.literal_text import protected
from nemo_aligner.common.log import note
from nemo_aligner.common.precision import trainer_precision
from nemo_aligner.common.settings import leaves, value_at
from nemo_aligner.configuration.command_line import configuration, read_config_file
from nemo_aligner.configuration.draft import Choice, Draft, Origin
from nemo_aligner.configuration.flags import BUDGET, DECLARED, MAX_EPOCHS, MAX_STEPS, Flags, spelled
from nemo_aligner.configuration.numbers import check_numbers
from nemo_aligner.configuration.typed_text import with_escapes_read
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import write_empty_prompts
from nemo_aligner.data.reward_parts import reward_parts
from nemo_aligner.data.settings import RESPONSE_FORMAT
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.functions.reasoning_view import UNDECIDED
from nemo_aligner.rewards.names import is_majority_vote, reward_names, stored_target
from nemo_aligner.rewards.sources import ONLY, function_sections, implied_list_settings
from nemo_aligner.run.loading.options import BASE_MODEL, CHAT_TEMPLATE, EXPERT_LORA_LAYOUT, ModelOptions
from nemo_aligner.run.storage.run_folder import earlier_settings, generated_prompts

# The default budget of adaptive sampling. A larger one mostly adds lucky guesses at prompts that are still too hard.
SAMPLES_PER_KEPT = 4
_NUM_EMPTY_PROMPTS = 4096
_FOLDER = "exp_manager.explicit_log_dir"
_THRESHOLD = "model.rs.accept.at_least"
_ADD_REWARD, _ENVIRONMENT_WEIGHT = "model.rs.environment.add_reward", "model.rs.environment.reward_weight"


@dataclass(frozen=True)
class Data:
    """The data files of a training request, named as `--prompts` takes them, and the flags that shape its steps.

    Attributes:
        trained: the training files, which have prompts or, with `model.data.data_impl=rollouts`, responses.
        validation: the files of the validation set. Without any, a run on prompts holds out a part of `trained`.
        sft_epochs: epochs of SFT on the reference answers, before rejection sampling.
        updates: optimizer steps per sampling phase; None is automatic.
        has_sft_epochs: `--sft-epochs` is given, possibly as 0.
    """

    trained: Sequence[str]
    validation: Sequence[str] = ()
    sft_epochs: int = 0
    updates: int | None = None
    has_sft_epochs: bool = False


@dataclass(frozen=True)
class TrainRequest:
    """Holds the user's inputs to `megatron-rs train`, before the automatic settings are chosen.

    Attributes:
        draft: the default config with the user's values.
        model: its path, or its name on the Hugging Face hub.
        folder: the run's folder.
        earlier: the saved settings of the run that this command resumes; None for a new run.
    """

    draft: Draft
    model: str
    data: Data
    folder: Path
    earlier: DictConfig | None = None

    @property
    def options(self) -> ModelOptions:
        return ModelOptions.of(self.draft.values)

    @property
    def has_reward(self) -> bool:
        rs = self.draft.settings.model.rs
        return bool(rs.reward.target or rs.rewards) or any(key.startswith("remote_rm") for key in self.draft.given_keys)


def train_request(model: str, flags: Flags, overrides: Sequence[str], folder: Path) -> TrainRequest:
    """Return the user's input to `train`: the `--config` file, flags and key=value settings, merged over the defaults.

    If an environment is given without prompts, this also writes a file of empty prompts for the run.

    Args:
        overrides: key=value settings, in Hydra's syntax.
        folder: the run's folder, from `run_folder`.

    Raises:
        ConfigError: one line with the flag, key or file and the fix.
    """
    typed = _typed_keys(overrides)
    _check_names(model, flags)
    for advice in filter(None, map(pointer, typed)):
        raise ConfigError(advice)
    draft = Draft(configuration("gpt_rs_actor", overrides))
    fill_null_sections(draft.values)
    draft.mark(typed, Origin.COMMAND_LINE)
    of_flags = list(_flag_settings(flags))
    _check_given_once(of_flags, flags, typed)
    of_file = {} if flags.config is None else read_file(flags.config, draft.values)
    request = TrainRequest(draft, model, _data(flags, of_file, draft), folder, earlier_settings(folder))
    has_validated_by_loss = value_at(of_file, "model.data.validation_impl") == "rollouts"
    _apply_file(draft, of_file, flags, typed)
    check_numbers(draft)
    if "run" in flags.given:
        draft.overwrite(_FOLDER, str(folder), Origin.COMMAND_LINE, "--run")
    elif draft[_FOLDER] != str(folder) or not draft.is_given(_FOLDER):
        draft.overwrite(_FOLDER, str(folder), Origin.IMPLIED, "the run's folder")
    for name, key, value in of_flags:
        draft.set(key, protected(value), Origin.COMMAND_LINE, spelled(name))
    for key in (BASE_MODEL, CHAT_TEMPLATE, EXPERT_LORA_LAYOUT) if request.earlier is not None else ():
        if draft[key] is None and (value := value_at(request.earlier, key)) is not None:
            draft.overwrite(key, value, Origin.RESUMED, "as in the resumed run")
    for key, value, reason, origin in _implied_settings(flags, request):
        if not draft.is_given(key) or (key not in typed and draft[key] is None):  # a null in a file decides nothing
            draft.overwrite(key, value, origin, reason)
    if (flags.environment_weight is not None or _ENVIRONMENT_WEIGHT in typed) and _ADD_REWARD not in typed:
        draft.overwrite(_ADD_REWARD, True, Origin.IMPLIED, "the environment's reward has a weight")
    try:
        _set_rewards(draft, flags)
    except UnsupportedValueType as error:
        raise ConfigError(f"--kwargs: a run cannot store the value of {error.key}, such as a date; quote it") from None
    _keep_reward_rules(request)
    for key, reason in implied_list_settings(draft.values.model.rs).items():
        if draft[key] is None:
            draft.overwrite(key, True, Origin.DERIVED, reason)
    _choose_response_format(request)
    model_settings = draft.settings.model
    if request.data.validation and model_settings.data.data_impl == "rollouts":
        _choose_kind_of_validation(request, has_validated_by_loss)
    if model_settings.rs.environment.target and model_settings.data.data_impl != "rollouts":
        request = _completed_by_environment(request)
    _check_inputs(request)
    _check_threshold(request, flags)
    targets = [reward.target or "server" for reward in function_sections(draft.values.model.rs).values()]
    check_environment_weight(flags.environment_weight, bool(model_settings.rs.environment.target), targets)
    return request


def flags_by_key(flags: Flags, overrides: Sequence[str]) -> dict[str, str]:
    """Return a mapping from config keys to the flags that messages should name instead, for `naming_flags`.

    Keys that the user has set as key=value are left out. With a config file, keys whose flag is not given are left out
    too.
    """
    keys = {name: each.key for name, each in DECLARED.items() if each.key and each.stands_for_key}
    keys = {name: key for name, key in keys.items() if not isinstance(getattr(flags, name), bool)}
    keys["run"] = _FOLDER
    if not flags.sft_epochs:  # otherwise the key counts those epochs too
        keys["epochs"] = MAX_EPOCHS
    typed = _typed_keys(overrides)
    names = keys.keys() & flags.given if flags.config else keys.keys()
    return {keys[name]: spelled(name) for name in names if keys[name] not in typed}


def run_folder(flags: Flags) -> Path:
    """Return the run's folder: `--run` if it is given, or else the one set in the config file, or else the default.

    Raises ConfigError if the folder has no name of its own, such as `..`.
    """
    of_file = flags.config and value_at(read_config_file(flags.config), _FOLDER)
    folder = Path(of_file) if of_file and "run" not in flags.given else flags.run
    if folder.name in ("", ".."):  # the files beside the folder are named after it
        raise ConfigError(f"--run {folder} has no name of its own; give a folder such as runs/NAME")
    return folder


def _typed_keys(overrides: Sequence[str]) -> list[str]:
    return [override.lstrip("+~").partition("=")[0] for override in overrides]


def _check_names(model: str, flags: Flags) -> None:
    """Raise ConfigError if the model's name, or a flag that names a file, reward or project, contains `${`.

    NeMo and other libraries read these values from the config themselves, where `${` begins an interpolation.
    """
    names = (
        "prompts",
        "rollouts",
        "validation",
        "reward",
        "environment",
        "run",
        "wandb",
        "base_model",
        "chat_template",
    )
    for name, value in {"the model": model, **{spelled(name): getattr(flags, name) for name in names}}.items():
        if "${" in str(value):
            raise ConfigError(f"{name} is a name with ${{ in it, and flags are not interpolated; use a name without it")


def _check_given_once(of_flags: Iterable[tuple[str, str, object]], flags: Flags, typed: Sequence[str]) -> None:
    pairs = [(name, key) for name, key, _ in of_flags]
    for name, key in [*pairs, *([("updates", "model.global_batch_size")] if flags.updates else [])]:
        if key in typed:
            raise ConfigError(f"{spelled(name)} and {key} set the same thing; give one of them")


def _apply_file(draft: Draft, of_file: dict, flags: Flags, typed: Sequence[str]) -> None:
    if "model.global_batch_size" not in typed:
        warn_of_reset_updates(of_file, flags)
    for key in [*typed, *replaced_keys(of_file, flags)]:
        remove(of_file, key)
    draft.mark((key for key, _ in leaves(of_file) if key), Origin.FILE)
    if value_at(of_file, "model.data.data_prefix") is not None:
        draft.mark(["model.data.data_prefix"], Origin.FILE)
    with open_dict(draft.values):
        draft.values.merge_with(of_file)
    fill_null_sections(draft.values)


def _flag_settings(flags: Flags) -> Iterator[tuple[str, str, object]]:
    """Yield the flag's name, the config key and the value for each setting that a given flag sets."""
    form = form_of(flags)  # checks the YAML, which may have values that a config cannot hold
    converted = {
        "chat_template_kwargs": json.loads(form.chat_template_kwargs or "null"),
        "precision": flags.precision and trainer_precision(flags.precision),
    }
    for name, flag in DECLARED.items():
        if flag.key is not None and name in flags.given:
            yield name, flag.key, converted.get(name, getattr(flags, name))
    if "n" in flags.given:
        if flags.keep is not None and flags.n < flags.keep and not flags.rollouts:
            raise ConfigError(f"--keep {flags.keep} needs at least as many samples per prompt, not -n {flags.n}")
        is_adaptive = flags.keep is not None and not any(map(is_majority_vote, flags.reward or ()))
        yield "n", BUDGET if is_adaptive else "model.rs.num_rollouts_per_prompt", flags.n
    if ranks_by_sum(flags, samples=not flags.rollouts):
        if not flags.rollouts:  # a file's threshold follows from its lowest reward
            yield "min_reward", _THRESHOLD, None
            yield "min_reward", "model.rs.accept.reward", None
    elif flags.min_reward is not None:
        names = reward_names(flags.reward) if flags.reward else None
        reward, threshold = threshold_of(flags.min_reward, names)
        yield "min_reward", _THRESHOLD, threshold
        if reward is not None and (names is None or _has_named_rewards(flags)):
            yield "min_reward", "model.rs.accept.reward", reward
    if flags.epochs is not None:
        yield "epochs", MAX_EPOCHS, flags.epochs + flags.sft_epochs
    if "temperature" in flags.given:
        yield "temperature", "model.rs.sampling_params.use_greedy", flags.temperature == 0
        yield "temperature", "model.rs.sampling_params.temperature", flags.temperature or 1.0
    if flags.end:
        yield "end", "model.rs.sampling_params.end_strings", list(map(with_escapes_read, flags.end))
    if flags.columns is not None:
        yield "columns", "model.data.columns", dict(form.columns) or None
    if flags.response_format is not None:
        yield "response_format", RESPONSE_FORMAT, schema_of(flags)
    if flags.lora or flags.lora_rank:
        yield "lora" if flags.lora else "lora_rank", "model.peft.peft_scheme", "lora"
    if flags.wandb is not None:
        yield "wandb", "exp_manager.create_wandb_logger", True


def _implied_settings(flags: Flags, request: TrainRequest) -> Iterator[Choice]:
    """Yield the settings that `--rollouts`, `--epochs` and `--keep` imply, which the user may override."""
    model = request.draft.settings.model
    if flags.rollouts:
        yield Choice("model.data.data_impl", "rollouts", "--rollouts", Origin.IMPLIED)
    if flags.epochs is not None:
        yield Choice(MAX_STEPS, -1, "--epochs", Origin.IMPLIED)
    if flags.keep is not None and model.data.data_impl != "rollouts":
        yield Choice(_THRESHOLD, 1.0, "--keep", Origin.IMPLIED)
        if not any(map(is_majority_vote, flags.reward or [model.rs.reward.target or ""])):
            yield Choice(BUDGET, _budget(flags.keep, request.earlier), "--keep", Origin.IMPLIED)


def _choose_response_format(request: TrainRequest) -> None:
    """Set the JSON Schema of the answers in the request's config, unless the user has given one.

    The schema is that of the resumed run, or else that of an OpenAI job file among the rewards.
    """
    draft = request.draft
    if value_at(draft.values, RESPONSE_FORMAT) is not None:
        return
    targets = [str(section.target) for section in function_sections(draft.values.model.rs).values()]
    before, of_job = value_at(request.earlier, RESPONSE_FORMAT), protected(schema_of_jobs(targets))
    if before not in (None, of_job):
        draft.overwrite(RESPONSE_FORMAT, before, Origin.RESUMED, "as in the resumed run")
        if of_job is not None and before != "none":
            note("the resumed run keeps its schema, but the job has another; --response-format JOB changes it")
    elif of_job is not None:
        draft.overwrite(RESPONSE_FORMAT, of_job, Origin.AUTOMATIC, "that of the grader's job")


def _choose_kind_of_validation(request: TrainRequest, has_validated_by_loss: bool) -> None:
    """Set how a run on `--rollouts` validates: by sampling if it has a reward, and otherwise by the loss.

    Args:
        has_validated_by_loss: the config file is that of a run without a reward.
    """
    draft, key = request.draft, "model.data.validation_impl"
    rs, is_typed = draft.settings.model.rs, draft.origin(key) is Origin.COMMAND_LINE
    has_function = bool(rs.reward.target or rs.rewards)
    # A saved config always has a section for a server.
    has_server = any(x.startswith("remote_rm") and draft.origin(x) is Origin.COMMAND_LINE for x in draft.given_keys)
    if draft[key] is None or (draft[key] == "rollouts" and (has_function or has_server) and not is_typed):
        is_saved = (has_validated_by_loss or draft.is_given("model.data.data_prefix")) and not has_server
        samples = has_function or (request.has_reward and not is_saved)
        draft.overwrite(key, "jsonl" if samples else "rollouts", Origin.IMPLIED, "--validation")


def _budget(keep: int, earlier: DictConfig | None) -> int:
    """Return the most responses per prompt that adaptive sampling may draw in order to keep `keep` of them.

    A resumed run keeps its number of samples per kept response, whatever the default is today.
    """
    if earlier is None or not earlier.model.rs.get("max_rollouts_per_prompt"):
        return SAMPLES_PER_KEPT * keep
    return earlier.model.rs.max_rollouts_per_prompt * keep // earlier.model.rs.top_n_rollouts


def _has_named_rewards(flags: Flags) -> bool:
    """Return whether the flags need the section of named rewards, `model.rs.rewards`.

    A single `--reward` may need it too, because an environment may add a second reward.
    """
    count, uses_name = len(flags.reward or ()), bool(flags.weight) or "=" in str(flags.min_reward)
    return count > 1 or (count == 1 and flags.environment is not None and uses_name)


def _set_rewards(draft: Draft, flags: Flags) -> None:
    """Write the rewards of `--reward`, and the values of the other reward flags, into the draft.

    key=value settings may add to the rewards of the flags, and the other flags apply to a config file's rewards too.
    """
    rs = draft.values.model.rs
    declared = {
        name: protected({**entry, "target": stored_target(entry["target"])})
        for name, entry in declared_rewards(flags).items()
    }
    with open_dict(rs):
        if _has_named_rewards(flags):
            weighted = {name: {"weight": 1.0, **entry} for name, entry in declared.items()}
            rs.rewards = OmegaConf.merge(weighted, rs.rewards or {})
            keys = [key for key, _ in leaves(weighted, "model.rs.rewards")]
        else:
            rs.reward.merge_with(*declared.values())
            keys = [f"{ONLY}.{name}" for entry in declared.values() for name in entry]
        draft.mark(keys, Origin.COMMAND_LINE, "--reward")
        sections = function_sections(rs)
        options = reward_options(flags, sum(bool(each.target) for each in sections.values()))
        for (key, section), own in zip(sections.items(), options or [reward_options(flags, 1)[0]], strict=False):
            section.merge_with(own if section.target else {x: own[x] for x in own if x != "completions"})
            draft.mark((f"{key}.{name}" for name in own), Origin.COMMAND_LINE)
            for name, seconds in implied_limits(flags).items():
                if not draft.is_given(f"{key}.{name}"):
                    section[name] = seconds
                    draft.mark([f"{key}.{name}"], Origin.IMPLIED, "--timeout")


def _keep_reward_rules(request: TrainRequest) -> None:
    """Set what a resumed run's rewards see, and whether it adds `get_reward`, before any function is loaded."""
    draft, earlier = request.draft, request.earlier
    sections = function_sections(draft.values.model.rs).items()
    keys = [f"{key}.sees" for key, each in sections if value_at(earlier, f"{key}.target") == each.get("target")]
    for key in [*keys, _ADD_REWARD]:
        if draft[key] in UNDECIDED and value_at(earlier, key) not in UNDECIDED:
            draft.overwrite(key, value_at(earlier, key), Origin.AUTOMATIC, "as in the resumed run")


def _completed_by_environment(request: TrainRequest) -> TrainRequest:
    """Return the request with the environment standing in for a missing reward or missing prompts.

    An environment may give the task itself, so empty prompts are allowed. Without training files, this writes a file of
    empty prompts for the run.
    """
    if not request.has_reward:
        request.draft.overwrite(f"{ONLY}.target", ENVIRONMENT_REWARD, Origin.DERIVED, "--environment")
    request.draft.set("model.data.allow_empty_prompts", True, Origin.DERIVED, "--environment")
    if request.data.trained:
        return request
    path = generated_prompts(request.folder)
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with WeakFileLock(f"{path}.lock"):  # other ranks do the same
            if not path.exists():
                write_empty_prompts(path, _NUM_EMPTY_PROMPTS)
    if path.read_bytes().count(b"\n") != _NUM_EMPTY_PROMPTS:
        raise ConfigError(f"{path} is not the run's file of empty prompts; give it as --prompts, or give another --run")
    return replace(request, data=replace(request.data, trained=[str(path)]))


def _data(flags: Flags, of_file: dict, draft: Draft) -> Data:
    if flags.prompts and flags.rollouts:
        raise ConfigError("give either --prompts and --reward, or --rollouts")
    data_prefix = draft.settings.model.data.data_prefix or value_at(of_file, "model.data.data_prefix")
    trained, validation = files_in(data_prefix, value_at(of_file, "model.data") or {})
    files = flags.prompts or flags.rollouts or trained, flags.validation or validation
    return Data(*files, flags.sft_epochs, flags.updates, "sft_epochs" in flags.given or flags.sft_epochs > 0)


def files_in(data_prefix: Any, section: Mapping) -> tuple[list[str], list[str]]:
    """Return the training files and the validation files of a `data_prefix`. `section` is its `model.data`."""
    if not isinstance(data_prefix, Mapping):
        return _paths(data_prefix), []
    trained = _paths(data_prefix.get("train"))
    validation = _paths(data_prefix.get("validation"))
    if validation == trained and section.get("data_impl") == "rollouts" and not section.get("validation_impl"):
        return trained, []  # such a run has no validation set, and repeats its training files there
    return trained, validation


def _paths(files: Iterable[object] | str | None) -> list[str]:
    """Return the file paths in a `data_prefix` value as a list, without the weights of a blend."""
    return [files] if isinstance(files, str) else [path for path in files or () if isinstance(path, str)]


def _check_threshold(request: TrainRequest, flags: Flags) -> None:
    """Raise ConfigError if a new run would select by several rewards, and the user has not said which means correct."""
    draft = request.draft
    model = draft.settings.model
    is_sft = model.data.data_impl == "rollouts"
    if is_sft and "=" in str(flags.min_reward):
        raise ConfigError(
            f"--rollouts takes a threshold only for the column `reward`; select with `megatron-rs generate "
            f"{request.data.trained[0]} --min-reward {flags.min_reward} --output sft.jsonl`, and train on that file"
        )
    # The null in a config file was not meant for the rewards of the flags.
    is_given = draft.origin(_THRESHOLD) is Origin.COMMAND_LINE or (draft.is_given(_THRESHOLD) and not flags.reward)
    if is_given or flags.min_reward is not None or model.rs.accept.at_least is not None or request.earlier is not None:
        return
    if not is_sft:
        check_single_reward(list(model.rs.rewards or ()))
        return
    form = RecordForm.of(draft.values.model.data)
    for path in request.data.trained:
        check_single_reward(reward_parts(form.open(path)), file=path)


def _check_inputs(request: TrainRequest) -> None:
    data, model = request.data, request.draft.settings.model
    has_responses = model.data.data_impl == "rollouts"
    if not data.trained or not (has_responses or request.has_reward):
        raise ConfigError("give either --prompts and --reward, or --rollouts")
    has_function = model.rs.reward.target or model.rs.rewards  # a saved config always has a section for a server
    if has_responses and has_function and not data.validation:
        raise ConfigError("with --rollouts, --reward only scores the validation set; give --validation, too")
    by_loss = model.data.validation_impl == "rollouts"
    if has_responses and data.validation and (has_function if by_loss else not request.has_reward):
        raise ConfigError(
            f"model.data.validation_impl={model.data.validation_impl} {'takes no' if by_loss else 'needs a'} --reward; "
            "leave out the setting"
        )
    if has_responses and data.sft_epochs:
        raise ConfigError("--sft-epochs needs --prompts; with --rollouts, every step is SFT, so use --epochs")
