"""How the sections of the configuration are declared, checked and read.

A section is a dataclass in the `settings.py` of the folder that uses it: the one place where a setting has its name,
type, default, limits and description. Pydantic checks values by the rules of JSON: 1 is not true, "1" no number.

`make settings` writes `configs/gpt_rs_actor.yaml` and the manual's tables from these types. The default is what holds
for a configuration without the setting. Where that file says something else, the field's `examples` has it.
"""

import difflib
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from functools import partial
from typing import Any, Self, cast, get_args

from omegaconf import OmegaConf
from pydantic import BeforeValidator, ConfigDict, Field, TypeAdapter, ValidationError

from nemo_aligner.common.flag_names import assigned, named
from nemo_aligner.errors import ConfigError

# Beside the type of a section: null stands for its defaults.
NULL_IS_EMPTY = BeforeValidator(lambda section: {} if section is None else section)
# A setting that the file leaves to its default, or to the checkpoint's own config: (default) -> field.
left_out = partial(Field, examples=[])
# A setting of other trainers or of the original that existing files have: (default) -> field.
without_effect = partial(Field, deprecated="has no effect in rejection sampling")

_UNKNOWN = "unexpected_keyword_argument"
_PLAIN_WORDS = {
    "Input should": "must", "List should": "must", "String should": "must", "a valid integer": "a whole number",
    "a valid number": "a number", "a valid boolean": "true or false", "a valid string": "a string",
    "a valid array": "a list", "an object": "a section with keys", " or None": " or null", "Value error, ": "",
}  # fmt: skip


class Section:
    """Base class of a section in which an unknown key is a mistake.

    A `__post_init__` may refuse combinations, with a ValueError that begins with the name of a setting.
    """

    __pydantic_config__ = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)

    @classmethod
    def of(cls, values: Mapping | None, path: str = "") -> Self:
        """The section with the given values and, where there are none, its defaults.

        Args:
            values: from the configuration, whose interpolations can be resolved.
            path: dotted key of the section, for messages.

        Raises:
            ConfigError: one line with the first key that is wrong, its value and what it must be.
        """
        try:
            return TypeAdapter(cls).validate_json(json.dumps({} if values is None else values, default=_plain))
        except ValidationError as error:
            # an unknown key first, as its right spelling may then seem to be missing
            first = min(error.errors(), key=lambda each: each["type"] != _UNKNOWN)
            raise ConfigError(_message(cls, path, first)) from None

    @classmethod
    def view(cls, values: Mapping | None) -> Self:
        """The values as they are whenever they are read, and the defaults where there are none; nothing is checked.

        For classes that scripts build with a part of a section, which they may change later.
        """
        return cast(Self, _View(cls, values))


class _View:
    def __init__(self, section: type[Section], values: Mapping | None):
        self._section, self._values = section, {} if values is None else values

    def __getattr__(self, name: str) -> Any:
        field = None if name.startswith("_") else self._section.__pydantic_fields__.get(name)
        if field is None:
            raise AttributeError(f"{name} is no setting of this section")
        if is_dataclass(field.annotation):
            return _View(field.annotation, self._values.get(name))
        if field.is_required():
            return self._values[name]
        value = self._values.get(name, field.default)
        return field.default if value is None and type(None) not in get_args(field.annotation) else value


class OpenSection(Section):
    """Base class of a section that NeMo, subclasses or scripts read, too: other keys than the declared ones pass."""

    __pydantic_config__ = ConfigDict(Section.__pydantic_config__, extra="ignore")


def sections(section: type[Section], path: str = "") -> Iterator[tuple[str, type[Section]]]:
    """The section and all within it, each with its dotted key."""
    yield path, section
    for name, field in section.__pydantic_fields__.items():
        for kind in (field.annotation, *get_args(field.annotation)):
            if is_dataclass(kind):
                yield from sections(kind, f"{path}.{name}".lstrip("."))


def declared_types(section: type[Section]) -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the type of every setting in a section, and in all sections within it."""
    for path, kind in sections(section):
        for name, field in kind.__pydantic_fields__.items():
            yield f"{path}.{name}".lstrip("."), field.annotation


def misspelt(keys: Iterable, known: Iterable[str], cutoff: float = 0.8) -> Iterator[tuple[str, str | None]]:
    """Each unknown key, with the known one that resembles it; None if there is none above the cutoff."""
    known = set(known)
    for key in keys:
        if key not in known:
            yield key, next(iter(difflib.get_close_matches(str(key), known, n=1, cutoff=cutoff)), None)


def leaves(value, key: str = "", branches: type | tuple[type, ...] = dict) -> Iterator[tuple[str, object]]:
    """Dotted keys and values of what is in nested containers of the types `branches`."""
    if not isinstance(value, branches):
        yield key, value
        return
    for name, part in value.items() if isinstance(value, dict) else enumerate(value):
        yield from leaves(part, f"{key}.{name}".lstrip("."), branches)


def value_at(values: Mapping | None, key: str, default: Any = None) -> Any:
    """The value at a dotted key of nested mappings or of a config; lists and sections as plain ones."""
    value: Any = values
    for name in key.split("."):
        if not isinstance(value, Mapping) or name not in value:
            return default
        value = value[name]
    return _plain(value) if OmegaConf.is_config(value) else value


def plain(values: Any) -> Any:
    """A config as nested dicts and lists, whose lookups are far faster; interpolations stay as they are."""
    return OmegaConf.to_container(values) if OmegaConf.is_config(values) else values


def check_multiple(number: Mapping[str, int], of: Mapping[str, int]) -> None:
    """Refuse sizes by name unless the product of the first is a multiple of the product of the others.

    Raises:
        ConfigError: with all names and values.
    """
    if math.prod(number.values()) % math.prod(of.values()):
        product, factors = (" * ".join(assigned(name, size) for name, size in sizes.items()) for sizes in (number, of))
        raise ConfigError(f"{product} must be a multiple of {factors}")


def check_needs(*rules: tuple[str, object, str, object]) -> None:
    """Refuse settings that need others.

    Args:
        rules: a setting in words, whether it is in use, what it then needs in words, and whether that holds.

    Raises:
        ConfigError: with the words of the first rule that is broken.
    """
    for setting, is_used, need, holds in rules:
        if is_used and not holds:
            raise ConfigError(f"{setting} needs {need}")


def _plain(value):
    return OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else str(value)


def _message(section: type[Section], path: str, error: dict) -> str:
    *above, name = error["loc"] or [""]
    key = ".".join(str(part) for part in (path, *above, name) if part != "")
    holder = dict(sections(section)).get(".".join(map(str, above)))
    fields = getattr(holder, "__pydantic_fields__", {})
    if error["type"] == _UNKNOWN:
        ((_, meant),) = misspelt([name], fields, cutoff=0.6)
        advice = f"did you mean {key.removesuffix(name)}{meant}?" if meant else f"there are {', '.join(fields)}"
        return f"{key} is not a known key" + (f"; {advice}" if fields else "")
    words = error["msg"]
    for theirs, ours in _PLAIN_WORDS.items():
        words = words.replace(theirs, ours)
    if error["type"] == "value_error":
        setting, rest = re.match(r"([\w.]*)(.*)", words, re.DOTALL).groups()
        return assigned(f"{key}.{setting}", rest[1:]) if rest.startswith("=") else named(f"{key}.{setting}") + rest
    is_missing = error["type"] == "missing"
    # the first sentence alone
    about = f" ({fields[name].description.split('. ')[0]})" if name in fields and fields[name].description else ""
    return f"{named(key)} is not set{about}" if is_missing else f"{assigned(key, repr(error['input']))} {words}{about}"
