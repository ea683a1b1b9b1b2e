"""Applies a run's settings to `megatron-rs evaluate --config`. Imports neither torch nor NeMo."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from omegaconf import DictConfig, OmegaConf, open_dict
from omegaconf.errors import OmegaConfBaseException

from nemo_aligner.commands.resolver.config_file import fill_null_sections, read_file
from nemo_aligner.commands.resolver.reward_flags import check_environment_weight, implied_limits, reward_options
from nemo_aligner.common.literal_text import unprotected
from nemo_aligner.common.settings import value_at
from nemo_aligner.configuration.command_line import configuration
from nemo_aligner.configuration.flags import Flags
from nemo_aligner.data.labels import given_labels
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.settings import LABELS, saved_labels
from nemo_aligner.environments.settings import KEY, EnvironmentSettings
from nemo_aligner.errors import ConfigError, one_line
from nemo_aligner.generation.settings import LengthSettings
from nemo_aligner.offline.settings import OfflineSettings, Rewards
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.settings import RewardFunction, WeightedReward
from nemo_aligner.rewards.sources import ONLY, RewardSource, name_of
from nemo_aligner.run.loading.options import NO_OPTIONS, ModelOptions


def with_run_settings(settings: OfflineSettings, flags: Flags, path: Path, rewards: Rewards | None) -> OfflineSettings:
    """Return the evaluation's `settings`, completed from the run's config file at `path`. A given flag wins.

    Args:
        rewards: the rewards of `--reward`, which replace all of the run's rewards.

    Raises:
        ConfigError: if the file has a mistake, or neither it nor the flags name a reward.
    """
    try:
        cfg = _read(path)
        settings = replace(_with_prompting(settings, flags, cfg), rewards=rewards or _rewards(cfg, flags, path))
    except OmegaConfBaseException as error:
        raise ConfigError(f"{path}: {one_line(str(error))}") from None
    given = flags.labels if "labels" in flags.given else unprotected(value_at(cfg, LABELS))
    rewards = replace(settings.rewards, labels=given_labels(given), saved_labels=saved_labels(cfg.model.data))
    check_environment_weight(rewards.environment_weight, settings.tools.environment is not None, rewards.targets)
    return replace(settings, rewards=rewards)


def _read(path: Path) -> DictConfig:
    cfg = configuration("gpt_rs_actor", [])
    with open_dict(cfg):
        cfg.merge_with(read_file(path, cfg, keeps_automatic=True))
    fill_null_sections(cfg)
    return cfg


def _with_prompting(settings: OfflineSettings, flags: Flags, cfg: DictConfig) -> OfflineSettings:
    def unless_given(own: Any, **of_run: tuple[str, object]) -> Any:
        """Return a copy of the dataclass `own`, with the training run's value in each field whose flag is not given.

        `of_run` maps the name of a flag to the field that it sets and the run's value.
        """
        return replace(own, **dict(pair for name, pair in of_run.items() if name not in flags.given))

    form, tools = RecordForm.of(cfg.model.data), EnvironmentSettings.of(cfg.model.rs.environment, KEY)
    names = (
        "columns",
        "system_prompt",
        "chat_template_kwargs",
        "system_column",
        "context_columns",
        "every_turn",
        "added_prompt",
        "first_choice",
    )
    schema = settings.form.response_format or form.response_format  # the former is that of a --reward
    of_run = {name: (name, getattr(form, name)) for name in names} | {"response_format": ("response_format", schema)}
    form = unless_given(settings.form, **of_run)
    lengths = LengthSettings.of(cfg.model.rs.length_params, "model.rs.length_params")
    end_strings = unprotected(value_at(cfg, "model.rs.sampling_params.end_strings")) or []
    options = ModelOptions.of(cfg)
    return replace(
        settings,
        has_default_length=False,
        form=replace(form, allow_empty_prompts=form.allow_empty_prompts or bool(tools.target)),
        of_run=None if options == NO_OPTIONS else (str(cfg.pretrained_checkpoint.restore_from_path), options),
        sampling=unless_given(
            settings.sampling, max_length=("max_length", lengths.max_length), end=("end_strings", end_strings)
        ),
        tools=unless_given(
            settings.tools,
            environment=("environment", tools.target),
            tools=("tools", unprotected([*(tools.tools or ())])),
            max_turns=("max_turns", tools.max_turns),
            tools_timeout=("timeout_s", tools.timeout_s),
        ),
    )


def _rewards(cfg: DictConfig, flags: Flags, path: Path) -> Rewards:
    rs, sources = cfg.model.rs, {}
    entries = rs.get("rewards") or {"": rs.reward}
    for (name, entry), options in zip(entries.items(), reward_options(flags, len(entries)), strict=True):
        checked = WeightedReward.of(entry, f"model.rs.rewards.{name}") if name else RewardFunction.of(entry, ONLY)
        if checked.target is None:
            raise ConfigError(f"{path} has no reward that evaluate can use; give one with --reward")
        keys: Any = OmegaConf.to_container(entry, resolve=True)
        keys |= {"kwargs": unprotected(keys.get("kwargs") or {}), "num_workers": 1, **options, **implied_limits(flags)}
        source = RewardSource("reward", "", **keys)
        name = name or ("environment" if source.target == ENVIRONMENT_REWARD else name_of(source))
        sources[name] = replace(source, name=name)
    weight, environment = flags.environment_weight, EnvironmentSettings.view(rs.environment)
    has_own = any(each.target == ENVIRONMENT_REWARD for each in sources.values())
    if weight is None and environment.target and environment.add_reward in (True, False) and not has_own:
        weight = environment.reward_weight if environment.add_reward else 0.0
    return Rewards(sources, weight, flags.reward_workers, any(each.weight != 1 for each in sources.values()))
