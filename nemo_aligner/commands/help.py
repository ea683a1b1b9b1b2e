"""Placeholders such as PATH and N in `--help`, where Typer would print Python types."""

from typing import Any

from typer.core import TyperGroup

# Options that are not listed take a count.
_PLACEHOLDERS = {
    "PATH": "prompts rollouts validation output",
    "FILE": "config lora",
    "FOLDER": "run",
    "YAML": "columns kwargs",
    "TEXT": "system_prompt end",
    "CHARACTER": "delimiter",
    "NAME": "encoding reward environment tools tokenizer",
    "SECONDS": "timeout tools_timeout",
    "NUMBER": "min_reward temperature top_p lr",
    "TOKENS": "max_length",
    "HOST": "address",
    "32|bf16": "precision",
    "FORMAT": "output_format",
}
_BY_OPTION = {name: placeholder for placeholder, names in _PLACEHOLDERS.items() for name in names.split()}


def set_placeholders(parameters: list[Any]) -> None:
    """Change how these options and arguments of a command are displayed."""
    for parameter in parameters:
        if parameter.param_type_name == "argument":  # its metavar would replace its name, not its type
            parameter.display_type_rich = lambda ctx: None
        elif parameter.metavar is None:
            parameter.metavar = "" if parameter.is_flag else _BY_OPTION.get(parameter.name, "N")


class GroupWithPlaceholders(TyperGroup):
    """The top-level command."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        set_placeholders(self.get_params(ctx))
        super().format_help(ctx, formatter)
