"""Writes flags.md from the commands' own help. `make settings` runs it."""

from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Any

from typer.main import get_command

from nemo_aligner.commands.main import app

PAGE = Path(__file__).parent / "reference/flags.md"
_INTRODUCTION = """# Commands and flags

This page is generated from `megatron-rs COMMAND --help`.
[Settings](settings.md) lists what `train` takes as `key=value`."""


def page() -> str:
    """Return the page's Markdown: a section for each command, with a table for each group of its flags."""
    group: Any = get_command(app)
    sections = (line for name, command in group.commands.items() for line in _section(name, command))
    return "\n".join([_INTRODUCTION, *sections]) + "\n"


def _section(name: str, command: Any) -> Iterator[str]:
    yield f"\n## `{name}`\n\n{_plain(command.help)}"
    panels: dict[str, list[Any]] = {}
    for parameter in command.params:
        if not parameter.hidden:
            usual = "Arguments" if parameter.param_type_name == "argument" else "Options"
            panels.setdefault(parameter.rich_help_panel or usual, []).append(parameter)
    for title, parameters in panels.items():
        yield f"\n| {title} | Meaning |\n| --- | --- |"
        yield from (f"| {_names(each)} | {_plain(_meaning(each))} |" for each in parameters)


def _names(parameter: Any) -> str:
    if parameter.param_type_name == "argument":
        return f"`{parameter.name.upper()}`"
    names = ", ".join(f"`{name}`" for name in [*parameter.opts, *parameter.secondary_opts])
    return f"{names} {_plain(parameter.metavar or '')}".rstrip()


def _meaning(parameter: Any) -> str:
    remarks = ["required"] if parameter.required and parameter.param_type_name == "option" else []
    if parameter.show_default and parameter.default is not None and parameter.default is not False:
        remarks.append(f"default: {parameter.default}")
    return f"{parameter.help} ({'; '.join(remarks)})" if remarks else parameter.help


def _plain(text: str) -> str:
    """Escape what Markdown would read as HTML, emphasis, a link or the end of a table cell."""
    return escape(text, quote=False).translate({ord(each): f"&#{ord(each)};" for each in "|*[\\"})


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
