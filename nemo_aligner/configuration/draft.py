"""A run's config while it is being resolved: each value with its origin."""

import copy
from collections.abc import Iterable
from enum import IntEnum
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from nemo_aligner.configuration.settings import RunSettings


class Origin(IntEnum):
    """Where a value comes from. A higher origin wins, whatever the order in which they are applied."""

    DEFAULT = 0  # configs/gpt_rs_actor.yaml
    AUTOMATIC = 1  # suits the machine, the model and the data; `--config` chooses it again
    DERIVED = 2  # computed from a flag that has no key of its own, so a saved config must keep it
    RESUMED = 3  # as in the run that is continued
    IMPLIED = 4  # follows from a flag
    FILE = 5
    COMMAND_LINE = 6


class Choice(NamedTuple):
    """A value for a setting that the user has not given.

    `reason` is shown to users, so it must not contain any text that they supplied.
    """

    key: str
    value: Any
    reason: str
    origin: Origin = Origin.AUTOMATIC


class Draft:
    """A run's config during resolution, which records the origin of each value.

    The origin of a section holds for all keys in it; the section "" is the whole config.

    Attributes:
        values: the config, with unresolved interpolations. Change it only through the methods.
        origins: the origin and the reason in words, for each key or section that is not a default.
    """

    def __init__(self, values: DictConfig):
        self.values = values
        self.origins: dict[str, tuple[Origin, str]] = {}

    @property
    def settings(self) -> RunSettings:
        """Typed access to the current values, which are not validated yet."""
        return RunSettings.view(self.values)

    def __getitem__(self, key: str) -> Any:
        """Return the value at a dotted key, or None if there is none."""
        return OmegaConf.select(self.values, key)

    def copy(self) -> "Draft":
        return copy.deepcopy(self)

    def origin(self, key: str) -> Origin:
        names = key.split(".")
        sections = (".".join(names[:count]) for count in range(len(names) + 1))
        return max((self.origins[each][0] for each in sections if each in self.origins), default=Origin.DEFAULT)

    def is_given(self, key: str) -> bool:
        """Return whether the user has set this key: on the command line, in a file, or implicitly through a flag."""
        return self.origin(key) >= Origin.IMPLIED

    @property
    def given_keys(self) -> list[str]:
        return [key for key, (origin, _) in self.origins.items() if origin >= Origin.IMPLIED]

    def mark(self, keys: Iterable[str], origin: Origin, reason: str = "") -> None:
        """Record where the values of these keys come from (a default, a file, ...), without changing the values.

        A key whose recorded origin has a higher priority keeps that origin.
        """
        for key in keys:
            if origin >= self.origin(key):
                self.origins[key] = origin, reason

    def set(self, key: str, value: Any, origin: Origin, reason: str = "") -> None:
        """Set a key's value and its origin (a default, a file, ...), unless the current origin has higher priority."""
        if origin >= self.origin(key):
            self.overwrite(key, value, origin, reason)

    def overwrite(self, key: str, value: Any, origin: Origin, reason: str = "") -> None:
        """Set a key's value and its origin (a default, a file, ...), even if the current origin has higher priority.

        Use this to replace a value that stands for "undecided", or that no longer fits.
        """
        OmegaConf.update(self.values, key, value, merge=False, force_add=True)
        self.origins[key] = origin, reason

    def choose(self, choices: Iterable[Choice]) -> None:
        """Set each choice's key to its value, unless the key's current value has an origin of higher priority.

        Each choice is applied before the next is requested, so that a generator can read the result from this config.
        """
        for key, value, reason, origin in choices:
            self.set(key, value, origin, reason)

    def refit(self, choices: Iterable[Choice]) -> None:
        """Set each choice's key to its value, unless the user has set that key. A resumed run's value is replaced."""
        for key, value, reason, origin in choices:
            if not self.is_given(key):
                self.overwrite(key, value, origin, reason)
