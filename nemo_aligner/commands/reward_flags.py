"""The values of `--weight` and `--min-reward`, for all commands. Imports neither torch nor NeMo."""

import math
from collections.abc import Collection, Mapping
from typing import Any

from nemo_aligner.errors import ConfigError


def weights_of(flags: Mapping[str, Any]) -> list[float]:
    """One weight per `--reward`, or none. Raises ConfigError for another number of them."""
    given, num_rewards = flags.get("weight"), len(flags.get("reward") or ())
    if given and num_rewards == 1 and not flags.get("environment"):
        raise ConfigError("--weight needs several rewards; repeat --reward, or remove --weight")
    if given and len(given) != num_rewards:
        raise ConfigError(f"got {len(given)} --weight for {num_rewards} --reward; give one for each, in order")
    if not all(map(math.isfinite, given or ())):
        raise ConfigError("--weight must be a finite number")
    return list(given or ())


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
