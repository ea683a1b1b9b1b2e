"""The values of the reward flags that all commands share. Imports neither torch nor NeMo."""

import math
from collections.abc import Collection, Mapping
from typing import Any

from nemo_aligner.errors import ConfigError
from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.reasoning_view import Sees


def weights_of(flags: Mapping[str, Any]) -> list[float]:
    """One weight per `--reward`, or none. Raises ConfigError for another number of them."""
    given, num_rewards = flags.get("weight"), len(flags.get("reward") or ())
    if given and len(given) != num_rewards:
        raise ConfigError(f"got {len(given)} --weight for {num_rewards} --reward; give one for each, in order")
    if not all(map(math.isfinite, given or ())):
        raise ConfigError("--weight must be a finite number")
    if given and num_rewards == 1 and not flags.get("environment"):
        if abs(given[0]) != 1:
            raise ConfigError("--weight needs several rewards, unless it is -1, which negates a single one")
        if given[0] == -1 and flags.get("keep") and flags.get("min_reward") is None:
            raise ConfigError("--keep with --weight -1 needs --min-reward, a threshold for the negated reward")
        if given[0] == -1 and "=" in str(flags.get("min_reward")):
            raise ConfigError("with --weight -1, give --min-reward as a number: the threshold for the negated reward")
    return list(given or ())


def sees_of(flags: Mapping[str, Any], num_rewards: int) -> list[Sees]:
    """One value of `--reward-sees` per reward function, or none. Raises ConfigError for a wrong value or number."""
    given = list(flags.get("reward_sees") or ())
    for value in (value for value in given if value not in ("answer", "full")):
        raise ConfigError(f"--reward-sees {value}: give answer, or full for the reasoning and the answer")
    if given and num_rewards == 0:
        raise ConfigError("--reward-sees needs --reward")
    if len(given) not in (0, 1, num_rewards):
        raise ConfigError(
            f"got {len(given)} --reward-sees for {num_rewards} --reward; give one for all, or one for each"
        )
    return given * num_rewards if len(given) == 1 else given


def check_environment_weight(weight: float | None, has_environment: bool, targets: Collection[str]) -> None:
    """Raise ConfigError if `--environment-weight` cannot apply beside the rewards with these targets."""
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


def threshold_of(given: str | float, names: Collection[str] | None = None) -> tuple[str | None, float]:
    """The reward's name, if there is one, and the threshold.

    Args:
        names: of the rewards, if they are known.

    Raises:
        ConfigError: for a value that is no number, or an unknown name.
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
