"""Turns the flags of `generate`, `evaluate` and `score` into immutable settings. Imports neither torch nor NeMo."""

from dataclasses import fields, replace
from typing import Any

from nemo_aligner.commands.resolver.evaluation_config import with_run_settings
from nemo_aligner.commands.resolver.response_format import schema_of
from nemo_aligner.commands.resolver.reward_flags import (
    check_environment_weight,
    check_single_reward,
    declared_rewards,
    implied_limits,
    ranks_by_sum,
    reward_options,
    threshold_of,
)
from nemo_aligner.common.settings import check_needs
from nemo_aligner.configuration.flags import Flags
from nemo_aligner.configuration.typed_text import with_escapes_read
from nemo_aligner.configuration.yaml_flags import mapping
from nemo_aligner.data.labels import given_labels
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.reward_parts import reward_parts
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.settings import DatasetSettings, Format, OfflineSettings, Resources, Rewards, Sampling, Tools
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.names import built_in_threshold
from nemo_aligner.rewards.sources import RewardSource
from nemo_aligner.run.loading.options import ModelOptions

_SAMPLES_PER_KEPT = 32  # more than in training, where the next epoch tries an unsolved prompt again
_VOTE, _FIXED_NUMBER = "--reward majority_vote", "a fixed number of samples, such as -n 8"


def form_of(flags: Flags) -> RecordForm:
    data: Any = {"system_prompt": flags.system_prompt, "encoding": flags.encoding, "delimiter": flags.delimiter}
    data["allow_empty_prompts"] = flags.environment is not None  # its reset may give the task
    data["every_turn"], data["first_choice"] = flags.every_turn, flags.first_choice
    data["columns"] = mapping("--columns", flags.columns)
    data["chat_template_kwargs"] = mapping("--chat-template-kwargs", flags.chat_template_kwargs)
    data["response_format"] = schema_of(flags)
    return RecordForm.of(data)


def rewards_of(flags: Flags) -> Rewards:
    declared, sources = declared_rewards(flags), {}
    for (name, entry), options in zip(declared.items(), reward_options(flags, len(declared)), strict=True):
        name = "environment" if entry["target"] == ENVIRONMENT_REWARD else name
        keys: dict[str, Any] = {"kwargs": {}, **entry, **options, **implied_limits(flags)}
        sources[name] = RewardSource("reward", "", name=name, **keys)
    return Rewards(
        sources, flags.environment_weight, flags.reward_workers, bool(flags.weight), given_labels(flags.labels)
    )


def generate_settings(flags: Flags, file: str | None) -> OfflineSettings:
    """Return the settings of `megatron-rs generate` for these flags.

    Args:
        file: the file with responses that are already scored; None if they are sampled.

    Raises:
        ConfigError: if flags contradict each other.
    """
    rewards = rewards_of(flags)
    if file and rewards.targets:
        raise ConfigError("--reward does not apply to a file of responses; score it first with `megatron-rs score`")
    selects = flags.keep or flags.min_reward is not None or flags.output_format not in (None, "rollouts")
    if (selects or rewards.environment_weight is not None) and flags.environment and not rewards.targets:
        rewards = rewards_of(replace(flags, reward=[ENVIRONMENT_REWARD]))
    return _settings(flags, rewards, _selection(flags, rewards, file))


def evaluate_settings(flags: Flags, samples: bool) -> OfflineSettings:
    """Return the settings of `megatron-rs evaluate` for these flags, completed from `--config` if it is given.

    `samples` is False if all models are files of responses. Raises ConfigError if flags contradict each other.
    """
    if flags.config is None:
        settings = _settings(flags, rewards_of(flags), DatasetSettings(flags.n))
    else:
        is_given = "reward" in flags.given
        check_needs(("--kwargs or --weight", flags.kwargs or flags.weight, "--reward", is_given))
        own = _settings(flags, Rewards(), DatasetSettings(flags.n))
        settings = with_run_settings(own, flags, flags.config, rewards_of(flags) if is_given else None)
    check_needs((_VOTE, settings.rewards.is_vote and samples, _FIXED_NUMBER, flags.n > 1))
    return settings


def passing_reward(rewards: Rewards, given: float | None) -> float | None:
    """Return the lowest reward that `evaluate` counts as a pass, or None if there is no such threshold.

    The threshold is `given`, the value of `--min-reward`, or else the default of a single, unweighted built-in grader.
    """
    if given is not None:
        return threshold_of(given)[1]
    is_plain = len(rewards.targets) == 1 and all(each.weight == 1 for each in rewards.sources.values())
    return built_in_threshold(rewards.targets[0]) if is_plain else None


def _settings(flags: Flags, rewards: Rewards, selection: DatasetSettings) -> OfflineSettings:
    check_environment_weight(rewards.environment_weight, flags.environment is not None, rewards.targets)
    end_strings = list(map(with_escapes_read, flags.end or ()))
    extra_body = mapping("--extra-body", flags.extra_body) or None
    return OfflineSettings(
        prompts=list(flags.prompts or ()),
        form=form_of(flags),
        sampling=Sampling(flags.max_length, flags.temperature, flags.top_p, end_strings, flags.seed, extra_body),
        selection=selection,
        rewards=rewards,
        tools=Tools(flags.environment, list(flags.tools or ()), flags.max_turns, flags.tools_timeout),
        resources=Resources(**{each.name: getattr(flags, each.name) for each in fields(Resources)}),
        options=ModelOptions(flags.base_model, flags.chat_template, flags.expert_lora_layout),
        precision="float32" if flags.precision == "32" else flags.precision,
        rounding=flags.rounding,
        has_default_length="max_length" not in flags.given,
    )


def _selection(flags: Flags, rewards: Rewards, file: str | None) -> DatasetSettings:
    is_file = file is not None
    keep, n = flags.keep, flags.n
    name, threshold = _threshold(flags, rewards, is_file)
    selects = keep is not None or flags.min_reward is not None or is_file
    kind: Format = flags.output_format or ("sft" if selects else "rollouts")
    is_adaptive = keep is not None and not (rewards.is_vote or is_file)
    is_greedy = flags.temperature == 0
    if keep is not None and is_adaptive and "n" not in flags.given:
        n = 1 if is_greedy else _SAMPLES_PER_KEPT * keep
    has_reward = bool(rewards.targets) or is_file
    least = (keep or 1) * (2 if kind == "preference" else 1)
    check_needs(
        ("--keep", keep is not None, "--reward", has_reward),
        ("--min-reward", flags.min_reward is not None, "--reward", has_reward),
        (f"--format {kind}", kind != "rollouts", "--reward", has_reward),
        (_VOTE, rewards.is_vote, _FIXED_NUMBER, n > 1),
        ("--no-reasoning", flags.no_reasoning, "--format sft or --format preference", kind != "rollouts"),
        ("a file of responses", is_file, "--format sft or --format preference", kind != "rollouts"),
        (
            f"keeping {least} different responses per prompt",
            least > 1 and not is_file,
            "--temperature above 0",
            not is_greedy,
        ),
        ("--format preference", kind == "preference" and not (keep or is_file), "-n 2 or more, or --keep", n >= 2),
        (f"keeping {least} responses per prompt", not is_file, f"-n {least} or more", n >= least),
    )
    if flags.min_reward is None and (kind == "sft" or keep is not None):
        check_single_reward(
            reward_parts(form_of(flags).open(file)) if file else rewards.sources, may_rank=keep is None or is_file
        )
    is_positive = all(each.weight > 0 for each in rewards.sources.values())
    if flags.min_reward is None and keep is not None:
        threshold = 1.0
    elif flags.min_reward is None and kind != "rollouts" and len(rewards.targets) == 1 and is_positive:
        threshold = built_in_threshold(rewards.targets[0])
    return DatasetSettings(n, keep, threshold, kind, is_adaptive, name, not flags.no_reasoning)


def _threshold(flags: Flags, rewards: Rewards, is_file: bool) -> tuple[str | None, float | None]:
    if flags.min_reward is None or ranks_by_sum(flags, samples=not is_file):
        return None, None
    names = [*rewards.sources, *(["environment"] if flags.environment else [])]
    return threshold_of(flags.min_reward, names if names and not is_file else None)
