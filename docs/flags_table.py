"""Writes flags.md from the commands' own help. `make settings` runs it."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from html import escape
from pathlib import Path
from typing import Any

from typer.main import get_command

from nemo_aligner.commands.main import app

PAGE = Path(__file__).parent / "reference/flags.md"
_INTRODUCTION = """# Commands and flags

`megatron-rs COMMAND --help` shows the flags of one command. `train` also takes any [setting](settings.md) as
`key=value`. A `MODEL` or `SOURCE` is any [supported model](models.md). `generate` and `evaluate` also take an
[endpoint](datasets.md#endpoints) or a file of responses, and the first model of `evaluate` is its baseline.
"""
_GENERAL = "General"
_DEFAULT = " (default: "


def page() -> str:
    """Return the page's Markdown: a table of the commands, and one for each group of flags."""
    group: Any = get_command(app)
    lines = [_INTRODUCTION, "| Command | Purpose |", "| --- | --- |"]
    lines += [_command_row(name, command) for name, command in group.commands.items()]
    for title, flags in _flags_by_panel(group.commands).items():
        lines += [f"\n## {title}\n", "| Flag | Commands | Meaning |", "| --- | --- | --- |"]
        lines += [_flag_row(options) for options in flags]
    return "\n".join(lines) + "\n"


def _command_row(name: str, command: Any) -> str:
    arguments = [parameter.name.upper() for parameter in _visible(command, "argument")]
    purpose = command.help.partition("\n")[0]
    return f"| `{' '.join([name, *arguments])}` | {_plain(purpose)} |"


def _visible(command: Any, kind: str) -> Iterator[Any]:
    return (parameter for parameter in command.params if parameter.param_type_name == kind and not parameter.hidden)


def _flags_by_panel(commands: Mapping[str, Any]) -> dict[str, list[dict[str, Any]]]:
    """Return the flags of each help panel. A flag maps the names of its commands to their options."""
    flags: dict[str, dict[str, Any]] = defaultdict(dict)
    for name, command in commands.items():
        for option in _visible(command, "option"):
            flags[option.opts[0]][name] = option
    panels = defaultdict(list)
    for options in flags.values():
        first = next(iter(options.values()))
        panels[first.rich_help_panel or _GENERAL].append(options)
    return panels


def _flag_row(options: Mapping[str, Any]) -> str:
    first = next(iter(options.values()))
    names = ", ".join(f"`{name}`" for name in [*first.opts, *first.secondary_opts])
    flag = f"{names} {_plain(first.metavar or '')}".rstrip()
    meanings = {command: option.help.partition(_DEFAULT)[0] for command, option in options.items()}
    defaults = {command: _default(option) for command, option in options.items()}
    sentences = [
        *_by_command(meanings, shared="", label="In"),
        *_by_command(defaults, shared="Default: ", label="Default in"),
    ]
    if required := [command for command, option in options.items() if option.required]:
        sentences.append(f"Required in {', '.join(required)}")
    return f"| {flag} | {', '.join(options)} | {_plain('. '.join(sentences))} |"


def _default(option: Any) -> str:
    if _DEFAULT in option.help:
        return option.help.partition(_DEFAULT)[2].replace(")", "", 1)
    is_shown = option.show_default and option.default is not None and option.default is not False
    return str(option.default) if is_shown else ""


def _by_command(texts: Mapping[str, str], shared: str, label: str) -> list[str]:
    """Return a text that all commands share after `shared`, or else each text after `label` and its commands."""
    commands = defaultdict(list)
    for command, text in texts.items():
        commands[text].append(command)
    if len(commands) == 1:
        return [shared + text for text in commands if text]
    return [f"{label} {', '.join(names)}: {text}" for text, names in commands.items() if text]


def _plain(text: str) -> str:
    """Escape what Markdown would read as HTML, emphasis, a link or the end of a table cell."""
    return escape(text, quote=False).translate({ord(sign): f"&#{ord(sign)};" for sign in "|*[\\"})


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
