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

from nemo_aligner.configuration.settings import RunSettings

PAGE = Path(__file__).parent / "reference/settings.md"
CONFIGURATION = PAGE.parents[2] / "configs/gpt_rs_actor.yaml"
WIDTH = 120
# The page starts with what users change most. A section stands with the first of these that begins its name.
SECTIONS = ("model.rs", "trainer.rs", "model.", "model", "trainer", "")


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


def _tables() -> Iterator[str]:
    """Lines of Markdown: a heading and a table for each section."""
    of_use = [setting for setting in settings() if setting.section is None and not setting.field.deprecated]
    rows = sorted((*setting.key.rpartition("."), setting.text, setting.words) for setting in of_use)
    rows.sort(key=lambda row: [row[0].startswith(start) for start in SECTIONS].index(True))
    for path, of_section in groupby(rows, key=lambda row: row[0]):
        yield from (f"\n## `{path}`\n", "| Setting | Hydra script's default | Meaning |", "| --- | --- | --- |")
        for _, _, name, default, words in of_section:
            yield f"| `{name}` | {_code(default)} | {escape(words, quote=False)} |"


def _code(text: str) -> str:
    """In a table, Markdown's dialects disagree on a bar between backticks."""
    return f"<code>{escape(text).replace('|', '&#124;')}</code>" if "|" in text else f"`{text}`"


if __name__ == "__main__":
    CONFIGURATION.write_text(configuration(), encoding="utf-8")
    PAGE.write_text(page(), encoding="utf-8")
