"""Writes what the types of settings say: configs/gpt_rs_actor.yaml and the tables of settings.md. `make settings`."""

import json
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, is_dataclass
from html import escape
from itertools import groupby
from pathlib import Path
from typing import Any, get_args

import yaml
from pydantic.fields import FieldInfo

from docs.train_settings import CHOSEN_BY_TRAIN, NOT_FOR_TRAIN, SET_BY_FLAGS
from nemo_aligner.configuration.settings import RunSettings

PAGE = Path(__file__).parent / "reference/settings.md"
CONFIGURATION = PAGE.parents[2] / "configs/gpt_rs_actor.yaml"
WIDTH = 120
# The page starts with what users change most. A setting stands in the first of these sections that contains it.
SECTIONS = (
    "model.rs",
    "trainer.rs",
    "model.data",
    "model.optim",
    "model.peft",
    "model",
    "trainer",
    "exp_manager",
    "remote_rm",
)


@dataclass(frozen=True)
class Setting:
    """A setting, or a section of them: its dotted key, its value in the configuration, and its words."""

    key: str
    value: object
    field: FieldInfo
    section: type | None

    @property
    def words(self) -> str:
        return "; ".join(filter(None, ["ignored" if self.field.deprecated else "", self.field.description]))

    @property
    def text(self) -> str:
        return self.value if isinstance(self.value, str) else json.dumps(self.value)


def settings(section: Any = RunSettings, path: str = "", are_null: bool = False) -> Iterator[Setting]:
    """All of a section, those within its own sections last."""
    fields = [
        (name, field, next(filter(is_dataclass, (field.annotation, *get_args(field.annotation))), None))
        for name, field in section.__pydantic_fields__.items()
    ]
    for name, field, inner in sorted(fields, key=lambda each: each[2] is not None):
        default = None if are_null or field.is_required() else field.default
        key, value = f"{path}.{name}".lstrip("."), (field.examples or [default])[0]
        yield Setting(key, value, field, inner)
        if inner is not None:
            yield from settings(inner, key, are_null=field.examples == [None])


def configuration() -> str:
    """The whole file: what was written by hand, up to the first empty line, and today's settings."""
    written, _, _ = CONFIGURATION.read_text(encoding="utf-8").partition("\n\n")
    return "\n".join([written, *_lines()]) + "\n"


def _lines() -> Iterator[str]:
    for setting in settings():
        if setting.field.examples == []:
            continue
        name = setting.key.rpartition(".")[2]
        indent = "  " * setting.key.count(".")
        line = f"{indent}{name}:"
        if setting.section is None:
            is_plain = not isinstance(setting.value, str) or yaml.safe_load(setting.text) == setting.value
            line += f" {setting.text if is_plain else json.dumps(setting.value)}"
        else:
            yield ""
        if setting.words and len(f"{line} # {setting.words}") <= WIDTH:
            line += f" # {setting.words}"
        elif setting.words:
            comment = f"{indent}# "
            yield from textwrap.wrap(
                setting.words, WIDTH, initial_indent=comment, subsequent_indent=comment, break_on_hyphens=False
            )
        yield line


def page() -> str:
    """The whole page: what was written by hand, up to the first heading of a section, and today's tables."""
    written, _, _ = PAGE.read_text(encoding="utf-8").partition("\n## ")
    return "\n".join([written.rstrip(), *_tables()]) + "\n"


def shown_settings() -> list[Setting]:
    """Return the settings that a user of `train` may give, and that no flag stands for."""
    usable = (setting for setting in settings() if setting.section is None and not setting.field.deprecated)
    return [setting for setting in usable if setting.key not in SET_BY_FLAGS and setting.key not in NOT_FOR_TRAIN]


def _tables() -> Iterator[str]:
    """Yield lines of Markdown: a heading and a table for each section, and the keys of the flags."""
    for section, members in groupby(sorted(shown_settings(), key=_place), key=_section):
        yield from (f"\n## `{section}`\n", "| Setting | Default | Meaning |", "| --- | --- | --- |")
        for setting in members:
            name = setting.key.removeprefix(f"{section}.")
            default = CHOSEN_BY_TRAIN.get(setting.key) or _code(setting.text)
            yield f"| `{name}` | {default} | {escape(setting.words, quote=False)} |"
    yield "\n## The keys of flags\n\nA config file names these [flags](flags.md) by their keys:\n"
    yield from (f"- `{flag}`: `{key}`" for key, flag in SET_BY_FLAGS.items())


def _section(setting: Setting) -> str:
    return next(section for section in SECTIONS if setting.key.startswith(f"{section}."))


def _place(setting: Setting) -> tuple[int, int, str]:
    return SECTIONS.index(_section(setting)), setting.key.count(".") > _section(setting).count(".") + 1, setting.key


def _code(text: str) -> str:
    """In a table, Markdown's dialects disagree on a bar between backticks."""
    return f"<code>{escape(text).replace('|', '&#124;')}</code>" if "|" in text else f"`{text}`"


if __name__ == "__main__":
    CONFIGURATION.write_text(configuration(), encoding="utf-8")
    PAGE.write_text(page(), encoding="utf-8")
