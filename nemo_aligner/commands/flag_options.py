"""Gives a command the options that `Flags` declares for it. Imports nothing slow, so that help answers at once."""

import functools
import inspect
from collections.abc import Callable
from dataclasses import Field, fields
from pathlib import Path
from typing import Annotated, Any

import typer

from nemo_aligner.configuration.flags import DECLARED, Flags, spellings
from nemo_aligner.errors import ConfigError


def with_flags(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate a command so that Typer sees one option for each `Flags` field that is declared for the command.

    The command takes `context` and `flags`, and receives the values of these options as one `Flags` object.
    """
    declared = [each for each in fields(Flags) if each.metadata and command.__name__ in DECLARED[each.name].commands]

    @functools.wraps(command)
    def with_options(context: typer.Context, **values: Any) -> None:
        own = {each.name: value for each in declared if (value := values.pop(each.name)) is not None}
        command(context, flags=Flags(given=frozenset(given_names(context) & own.keys()), **own), **values)

    parameters = []
    for parameter in inspect.signature(command).parameters.values():
        is_flags = parameter.name == "flags"
        parameters += [_parameter(each, command.__name__) for each in declared] if is_flags else [parameter]
    signature = inspect.Signature([each.replace(kind=each.KEYWORD_ONLY) for each in parameters])
    vars(with_options)["__signature__"] = signature
    with_options.__annotations__ = {each.name: each.annotation for each in parameters}
    return with_options


def given_names(context: typer.Context) -> set[str]:
    """Return the names of the parameters that the user gave on the command line."""
    sources = {name: context.get_parameter_source(name) for name in context.params}
    return {name for name, source in sources.items() if source is not None and source.name == "COMMANDLINE"}


def _parameter(field: Field, command: str) -> inspect.Parameter:
    flag, default = DECLARED[field.name], field.default
    help_text = flag.help_in.get(command, flag.help)
    if command in flag.required_in:
        default = inspect.Parameter.empty
    elif command == "train" and (flag.key or flag.default_in_train) and default is not None and field.type is not bool:
        # A config file or a resumed run may have another value.
        default, help_text = None, f"{help_text} (default: {flag.default_in_train or default})"
    option = typer.Option(
        *spellings(field.name),
        help=help_text,
        rich_help_panel=flag.panel,
        metavar="" if field.type is bool else flag.metavar,
        callback=_CALLBACKS.get(field.name),
        **flag.options,
    )
    return inspect.Parameter(
        field.name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[field.type, option]
    )


def as_bad_parameter(check: Callable[[str], object], value: str) -> None:
    """Call `check(value)`, and turn its ConfigError into Typer's error for the parameter that is being parsed."""
    try:
        check(value)
    except ConfigError as error:
        raise typer.BadParameter(str(error)) from None


def _check_sources(sources: list[str] | None) -> list[str] | None:
    """Return the paths of the data sources, normalized. Raises `typer.BadParameter` if a data file does not exist."""
    from nemo_aligner.data.files.sources import find_files

    for source in sources or ():
        as_bad_parameter(find_files, source)
    return sources and [str(Path(source)) for source in sources]


def _take_model_from(context: typer.Context, config: Path | None) -> Path | None:
    """Make the model that a --config file names the default of the model argument, and return `config` unchanged.

    In `evaluate`, make --reward optional instead, because the file supplies the reward.
    """
    from nemo_aligner.configuration.command_line import exit_on_config_error, read_config_file

    if config is not None and context.command.name == "evaluate":
        context.default_map = {"reward": ["exact_match"]}  # a placeholder, which the file's reward replaces
    elif config is not None:
        with exit_on_config_error():
            section = read_config_file(config).get("pretrained_checkpoint")
        if isinstance(section, dict) and section.get("restore_from_path"):
            context.default_map = {"model": str(section["restore_from_path"])}
    return config


def _make_reward_optional(context: typer.Context, environment: str | None) -> str | None:
    """Make --reward optional in `evaluate` if an environment is given, and return `environment` unchanged.

    An environment may have a reward of its own.
    """
    if environment is not None and context.command.name == "evaluate":
        from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD

        context.default_map = {"reward": [ENVIRONMENT_REWARD]}
    return environment


_CALLBACKS: dict[str, Callable[..., Any]] = {
    **dict.fromkeys(("prompts", "rollouts", "validation"), _check_sources),
    "config": _take_model_from,
    "environment": _make_reward_optional,
}
