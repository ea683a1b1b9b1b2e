"""Reads and validates the reward flags of all commands. Imports neither torch nor NeMo."""

import math
from collections.abc import Collection, Sequence
from typing import Any

from nemo_aligner.configuration.flags import Flags
from nemo_aligner.configuration.yaml_flags import mapping
from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.functions.process import TimeLimits
from nemo_aligner.rewards.functions.reasoning_view import DECLARATIONS
from nemo_aligner.rewards.names import full_target, reward_names

NO_THRESHOLD = "none"  # as the value of --min-reward


def declared_rewards(flags: Flags) -> dict[str, dict[str, Any]]:
    """Return the settings of each `--reward` by its name: `target` and, if they are given, `kwargs` and `weight`.

    The settings are named as the fields of `WeightedReward`.

    Raises:
        ConfigError: for an unknown grader, or a wrong value or number of `--kwargs` or `--weight`.
    """
    targets, texts = flags.reward or [], flags.kwargs or []
    if len(texts) > len(targets):
        raise ConfigError(f"got {len(texts)} --kwargs for {len(targets)} --reward; give at most one for each, in order")
    rewards: dict[str, dict[str, Any]] = {name: {"target": target} for name, target in reward_names(targets).items()}
    for entry, text in zip(rewards.values(), texts, strict=False):
        entry |= {"kwargs": kwargs} if (kwargs := mapping("--kwargs", text)) else {}
    for entry, weight in zip(rewards.values(), _weights(flags), strict=False):
        entry["weight"] = weight
    for target in targets:
        full_target(target)
    return rewards


def reward_options(flags: Flags, num_rewards: int) -> list[dict[str, Any]]:
    """Return, for each reward, the given values of `--timeout`, `--reward-workers`, `--completions`, `--reward-sees`.

    Each reward gets one dict, with the keys `timeout_s`, `num_workers`, `completions` and `sees` for the given flags.

    Raises:
        ConfigError: for a wrong value or number of `--reward-sees`.
    """
    of_all = {"timeout_s": flags.timeout, "num_workers": flags.reward_workers, "completions": flags.completions}
    return [
        {key: value for key, value in {**of_all, "sees": sees}.items() if value is not None}
        for sees in _sees(flags, num_rewards) or [None] * num_rewards
    ]


def implied_limits(flags: Flags) -> dict[str, float]:
    """Return the reward's `first_timeout_s` and `total_timeout_s`, each only if `--timeout` needs it raised.

    The first call gets at least `--timeout` seconds, and a batch with all its retries at least twice that.
    """
    seconds = flags.timeout or 0
    limits = {"first_timeout_s": (seconds, TimeLimits.first_call), "total_timeout_s": (2 * seconds, TimeLimits.total)}
    return {key: needed for key, (needed, default) in limits.items() if needed > default}


def _weights(flags: Flags) -> list[float]:
    given, num_rewards = flags.weight or [], len(flags.reward or ())
    if given and len(given) != num_rewards:
        raise ConfigError(f"got {len(given)} --weight for {num_rewards} --reward; give one for each, in order")
    if not all(map(math.isfinite, given)):
        raise ConfigError("--weight must be a finite number")
    if given and num_rewards == 1 and not flags.environment:
        if abs(given[0]) != 1:
            raise ConfigError("--weight needs several rewards, unless it is -1, which negates a single one")
        if given[0] == -1 and flags.keep and flags.min_reward is None:
            raise ConfigError("--keep with --weight -1 needs --min-reward, a threshold for the negated reward")
        if given[0] == -1 and "=" in str(flags.min_reward):
            raise ConfigError("with --weight -1, give --min-reward as a number: the threshold for the negated reward")
    return given


def _sees(flags: Flags, num_rewards: int) -> Sequence[str | None]:
    given = flags.reward_sees or []
    for value in (value for value in given if value not in DECLARATIONS):
        raise ConfigError(
            f"--reward-sees {value}: give answer, or full for the reasoning and the answer, or full_with_tag or "
            "full_without_tag"
        )
    if given and num_rewards == 0:
        raise ConfigError("--reward-sees needs --reward")
    if len(given) not in (0, 1, num_rewards):
        raise ConfigError(
            f"got {len(given)} --reward-sees for {num_rewards} --reward; give one for all, or one for each"
        )
    return given * num_rewards if len(given) == 1 else given


def check_environment_weight(weight: float | None, has_environment: bool, targets: Collection[str]) -> None:
    """Raise ConfigError if `--environment-weight` is invalid, lacks an environment or conflicts with the rewards."""
    if weight is None:
        return
    others = [target for target in targets if target != ENVIRONMENT_REWARD]
    if not math.isfinite(weight):
        raise ConfigError("--environment-weight must be a finite number")
    if not has_environment:
        raise ConfigError("--environment-weight needs --environment")
    if others and len(others) < len(targets):
        raise ConfigError(
            "--environment-weight does not apply if --reward names the environment's reward; use --weight"
        )
    if weight == 0 and not others:
        raise ConfigError("--environment-weight 0 leaves no reward; give --reward")


def ranks_by_sum(flags: Flags, samples: bool) -> bool:
    """Return whether `--min-reward none` is given. Raises ConfigError if the command `samples` with `--keep`."""
    is_given = str(flags.min_reward).lower() == NO_THRESHOLD and flags.min_reward is not None
    if is_given and flags.keep is not None and samples:
        raise ConfigError("--keep samples until responses reach a threshold; give --min-reward a number, or use -n")
    return is_given


def check_single_reward(names: Collection[str], may_rank: bool = True, file: str | None = None) -> None:
    """Ask for `--min-reward` if there are several rewards, as their sum does not tell which responses are correct.

    Args:
        may_rank: whether the command can do without a threshold, which adaptive sampling cannot.
        file: the file of responses that `train` would read, which cannot apply a threshold to one of its rewards.

    Raises:
        ConfigError: with the choices, if there is more than one name.
    """
    if len(names) < 2:
        return
    choices = [f"--min-reward {name}=1" for name in names]
    by_name = f"give {' or '.join(choices)} to require that value of that reward"
    if file is not None:
        by_name = f"select from {file} with `megatron-rs generate` and {' or '.join(choices)}"
    by_sum = f", or give --min-reward {NO_THRESHOLD} to rank responses by the sum alone" if may_rank else ""
    raise ConfigError(f"there are several rewards, and only you know which one means correct; {by_name}{by_sum}")


def threshold_of(given: str | float, names: Collection[str] | None = None) -> tuple[str | None, float]:
    """Parse a `--min-reward` value, `[NAME=]VALUE`, and return the reward's name (or None) and the threshold.

    Args:
        names: the names of the rewards, if they are known.

    Raises:
        ConfigError: for a value that is not a number, or an unknown name.
    """
    name, _, text = str(given).rpartition("=")
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if math.isnan(value):
        raise ConfigError(f"--min-reward {given}: give a number, or NAME=number for one of several rewards")
    if name and names is not None and name not in names:
        raise ConfigError(f"--min-reward {given}: no reward is called {name!r}; the names are {', '.join(names)}")
    return name or None, value
