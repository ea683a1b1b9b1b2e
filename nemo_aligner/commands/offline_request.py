"""The flags of `generate`, `evaluate` and `score` as immutable settings. Imports neither torch nor NeMo."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from nemo_aligner.commands.reward_flags import check_environment_weight, sees_of, threshold_of, weights_of
from nemo_aligner.configuration.command_line import mapping
from nemo_aligner.configuration.typed_text import with_escapes_read
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.settings import DatasetSettings, Format, OfflineSettings, Resources, Rewards, Sampling, Tools
from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.names import built_in_threshold, full_target
from nemo_aligner.settings import check_needs

_SAMPLES_PER_KEPT = 32  # more than in training, where the next epoch tries an unsolved prompt again
_VOTE, _FIXED_NUMBER = "--reward majority_vote", "a fixed number of samples, such as -n 8"


def form_of(flags: Mapping[str, Any]) -> RecordForm:
    data: Any = {name: flags.get(name) for name in ("system_prompt", "encoding", "delimiter")}
    data["allow_empty_prompts"] = flags.get("environment") is not None  # its reset may give the task
    data["columns"] = mapping("--columns", flags.get("columns"))
    return RecordForm.of(data)


def rewards_of(flags: Mapping[str, Any]) -> Rewards:
    targets = list(flags.get("reward") or ())
    for target in targets:
        full_target(target)
    return Rewards(
        targets,
        list(flags.get("kwargs") or ()),
        flags.get("timeout"),
        flags.get("reward_workers"),
        weights_of(flags),
        sees_of(flags, len(targets)),
        flags.get("environment_weight"),
        flags.get("completions") or "text",
    )


def generate_settings(flags: Mapping[str, Any], is_n_given: bool, is_file: bool) -> OfflineSettings:
    """
    Args:
        flags: the values of all options, by their parameter names.
        is_file: the responses come from a scored file.

    Raises:
        ConfigError: if flags contradict each other.
    """
    rewards = rewards_of(flags)
    if is_file and rewards.targets:
        raise ConfigError("--reward does not apply to a file of responses; score it first with `megatron-rs score`")
    selects = flags["keep"] or flags["min_reward"] is not None or flags["output_format"] not in (None, "rollouts")
    if (selects or rewards.environment_weight is not None) and flags["environment"] and not rewards.targets:
        rewards = replace(rewards, targets=[ENVIRONMENT_REWARD])
    return _settings(flags, rewards, _selection(flags, rewards, is_n_given, is_file))


def evaluate_settings(flags: Mapping[str, Any], samples: bool) -> OfflineSettings:
    """As `generate_settings`; `samples` is False if all models are files of responses."""
    rewards = rewards_of(flags)
    check_needs((_VOTE, rewards.is_vote and samples, _FIXED_NUMBER, flags["n"] > 1))
    return _settings(flags, rewards, DatasetSettings(flags["n"]))


def passing_reward(rewards: Rewards, given: float | None) -> float | None:
    """The threshold of `evaluate`: `--min-reward`, or that of a single, unweighted built-in grader."""
    if given is not None:
        return threshold_of(given)[1]
    is_plain = len(rewards.targets) == 1 and set(rewards.weights) <= {1}
    return built_in_threshold(rewards.targets[0]) if is_plain else None


def _settings(flags: Mapping[str, Any], rewards: Rewards, selection: DatasetSettings) -> OfflineSettings:
    check_environment_weight(rewards.environment_weight, flags["environment"] is not None, rewards.targets)
    end_strings = list(map(with_escapes_read, flags["end"] or ()))
    extra_body = mapping("--extra-body", flags["extra_body"]) or None
    of_resources = ("devices", "tensor_parallel", "pipeline_parallel", "concurrency", "api_key_env", "token_budget")
    return OfflineSettings(
        prompts=list(flags["prompts"]),
        form=form_of(flags),
        sampling=Sampling(
            flags["max_length"], flags["temperature"], flags["top_p"], end_strings, flags["seed"], extra_body
        ),
        selection=selection,
        rewards=rewards,
        tools=Tools(flags["environment"], list(flags["tools"] or ()), flags["max_turns"], flags["tools_timeout"]),
        resources=Resources(**{name: flags[name] for name in of_resources}),
    )


def _selection(flags: Mapping[str, Any], rewards: Rewards, is_n_given: bool, is_file: bool) -> DatasetSettings:
    keep, n = flags["keep"], flags["n"]
    name, threshold = _threshold(flags, rewards, is_file)
    selects = keep is not None or threshold is not None or is_file
    kind: Format = flags["output_format"] or ("sft" if selects else "rollouts")
    is_adaptive = keep is not None and not (rewards.is_vote or is_file)
    is_greedy = flags["temperature"] == 0
    if is_adaptive and not is_n_given:
        n = 1 if is_greedy else _SAMPLES_PER_KEPT * keep
    has_reward, is_sum = bool(rewards.targets) or is_file, len(rewards.targets) > 1
    least = (keep or 1) * (2 if kind == "preference" else 1)
    check_needs(
        ("--keep", keep is not None, "--reward", has_reward),
        ("--min-reward", threshold is not None, "--reward", has_reward),
        (f"--format {kind}", kind != "rollouts", "--reward", has_reward),
        (
            "--keep with several rewards",
            keep and is_sum,
            "--min-reward, a threshold for their sum or NAME=VALUE for one of them",
            threshold is not None,
        ),
        (_VOTE, rewards.is_vote, _FIXED_NUMBER, n > 1),
        ("--no-reasoning", flags["no_reasoning"], "--format sft or --format preference", kind != "rollouts"),
        ("a file of responses", is_file, "--format sft or --format preference", kind != "rollouts"),
        (
            f"keeping {least} different responses per prompt",
            least > 1 and not is_file,
            "--temperature above 0",
            not is_greedy,
        ),
        (f"keeping {least} responses per prompt", not is_file, f"-n {least} or more", n >= least),
    )
    if threshold is None and keep is not None:
        threshold = 1.0
    elif threshold is None and kind != "rollouts" and len(rewards.targets) == 1 and min(rewards.weights, default=1) > 0:
        threshold = built_in_threshold(rewards.targets[0])
    return DatasetSettings(n, keep, threshold, kind, is_adaptive, name, not flags["no_reasoning"])


def _threshold(flags: Mapping[str, Any], rewards: Rewards, is_file: bool) -> tuple[str | None, float | None]:
    if flags["min_reward"] is None:
        return None, None
    names = [*rewards.by_name, *(["environment"] if flags["environment"] else [])]
    return threshold_of(flags["min_reward"], names if names and not is_file else None)
