"""Answers mistakes before the scripts import torch and NeMo, which takes ten seconds."""

import contextlib
import difflib
import functools
import pickle
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import yaml
from hydra import compose, initialize_config_dir
from hydra._internal.utils import get_args_parser  # NeMo's hydra_runner reads the command line with it, too
from hydra.errors import HydraException, MissingConfigException
from omegaconf import DictConfig, OmegaConf, errors

from nemo_aligner.common.override_keys import keys_of
from nemo_aligner.common.settings import leaves
from nemo_aligner.common.terminal import show_error
from nemo_aligner.configuration.interpolations import protect_escapes, register_resolvers
from nemo_aligner.configuration.typed_text import check_overrides, read_escapes
from nemo_aligner.errors import ConfigError, one_line

OF_THE_USER = r"model\.rs\.rewards|model\.rs\.reward\.kwargs|reward\.kwargs"
END_STRINGS = ("model.rs.sampling_params.end_strings", "end_strings")
CONFIGS = Path(__file__).resolve().parents[1] / "configs"


@contextlib.contextmanager
def exit_on_config_error():
    """Turn a `ConfigError`, or the error of a key that cannot be read, into one line on stderr and its exit code."""
    try:
        yield
    except ConfigError as error:
        show_error(error)
        sys.exit(error.exit_code)
    except yaml.YAMLError as error:  # it names the file, if it was read from one
        place, problem = getattr(error, "problem_mark", None), getattr(error, "problem", None)
        where = f"{place.name}, line {place.line + 1}: {problem}" if place and problem else one_line(str(error))
        show_error(f"{where}; correct this YAML")
        sys.exit(2)
    except (errors.InterpolationResolutionError, errors.MissingMandatoryValue) as error:
        show_error(f"{error.full_key}: {str(error).splitlines()[0]}")
        sys.exit(2)


def in_hydras_words(arguments: list[str]) -> list[str]:
    """The command line with `--profile`, `--profile=<steps>` and `--profile <steps>` replaced by a Hydra override.

    A word or number after `--profile` can only be its value: overrides have a `=` or a `~`, flags a `-`. Sections with
    names of the user's own need no `+`, and the commas of a `splits_string` need no quotes.
    """
    joined = []
    for argument in arguments:
        if joined[-1:] == ["--profile"] and re.fullmatch(r"\w+|-?\d+(\.\d*)?", argument):
            joined[-1] += f"={argument}"
        else:
            joined.append(argument)
    spelt_out = ["--profile=true" if argument == "--profile" else argument for argument in joined]
    overrides = [re.sub("^--profile=", "++trainer.rs.profile=", argument) for argument in spelt_out]
    overrides = [re.sub(rf"^(?=({OF_THE_USER})\.)", "++", override) for override in overrides]
    overrides = [re.sub(r"^(\+*model\.data\.splits_string=)([\d., ]+)$", r"\1'\2'", override) for override in overrides]
    return [re.sub(r"^\+*(model\.data\.columns\.[^=]+)=(.*)", _column, override, flags=re.S) for override in overrides]


def _column(override: re.Match) -> str:
    """The name of a column, or a template such as {context} {question}, which Hydra would take for a mapping."""
    key, name = override.groups()
    is_text = name and name != "null" and not name.startswith(("'", '"', "$"))
    return f"++{key}=" + ("'{}'".format(name.replace("'", "\\'")) if is_text else name)


@exit_on_config_error()
def check_command_line(config_path: str, config_name: str, check: Callable[[DictConfig], object]) -> None:
    """Refuse an override of a key that the configuration lacks, and what `check` refuses: one line and exit code 2.

    The first two arguments are those of the script's `hydra_runner`. All other mistakes are left to Hydra, and all
    values if some depend on the checkpoint's own config.
    """
    arguments = get_args_parser().parse_args()
    check_overrides(arguments.overrides, arguments.multirun)
    name = (arguments.config_name or config_name).removesuffix(".yaml")
    folder = Path(sys.argv[0]).resolve().parent / (arguments.config_path or config_path)
    folders = [Path(path) for path in (arguments.config_dir, folder) if path is not None]
    files = [path / f"{name}.yaml" for path in folders if (path / f"{name}.yaml").is_file()]
    if not files and arguments.config_dir is None and not folder.is_dir():  # a program that runs the script's text
        return
    if not files:
        raise ConfigError(f"there is no {folders[0] / name}.yaml; correct --config-name or its folder")
    for file in files:
        read_config_file(file)
    if arguments.config_dir is not None:  # Hydra knows how to put them together
        return
    try:
        cfg = _composed(folder.resolve(), name, arguments.overrides)
        protect_escapes(cfg)
        OmegaConf.resolve(cfg)
    except (HydraException, errors.OmegaConfBaseException):
        return
    check(cfg)


def configuration(name: str, overrides: Sequence[str]) -> DictConfig:
    """The file `name` of configs/ with Hydra's overrides, not resolved yet.

    Raises:
        ConfigError: one line for an override of an unknown key, or one that Hydra cannot read.
    """
    register_resolvers()
    overrides = in_hydras_words(list(overrides))
    check_overrides(overrides)
    try:
        cfg = _composed(CONFIGS, name, overrides)
    except HydraException as error:
        raise ConfigError(f"Hydra cannot read a setting: {str(error).splitlines()[0]}") from error
    protect_escapes(cfg)
    for key in END_STRINGS:
        read_escapes(cfg, key, overrides)
    return cfg


def with_defaults(name: str, defaults: Mapping[str, object], overrides: Sequence[str]) -> DictConfig:
    """Return `configuration`, with the `defaults` at those of their dotted keys that no override names.

    Equal overrides are composed once in a process, whatever the defaults.
    """
    cfg = pickle.loads(_pickled(name, tuple(overrides)))
    deleted = [each[1:].partition("=")[0] for each in overrides if each.startswith("~")]
    given = [*keys_of(in_hydras_words(list(overrides))), *deleted]
    for key, value in defaults.items():
        if key not in given:
            OmegaConf.update(cfg, key, value)
    return cfg


@functools.lru_cache(maxsize=8)
def _pickled(name: str, overrides: tuple[str, ...]) -> bytes:
    """Return a config as a pickle, which loads faster than a copy is made."""
    return pickle.dumps(configuration(name, overrides))


def read_config_file(path: Path) -> dict:
    """The content of a YAML file, with its interpolations as they are. Raises ConfigError if it has no settings."""
    try:
        content = OmegaConf.load(path)
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not UTF-8; save it as that") from error
    if not OmegaConf.is_dict(content) or not content:
        raise ConfigError(f"{path} has no settings; they are lines such as `seed: 1234`, in sections")
    protect_escapes(content)
    return OmegaConf.to_container(content, resolve=False)


def _composed(folder: Path, name: str, overrides: Sequence[str]) -> DictConfig:
    """The file `name` of a folder with overrides; raises a ConfigError for one of an unknown key."""
    with initialize_config_dir(str(folder), version_base=None):
        try:
            return compose(name, overrides=[*overrides])
        except UnicodeDecodeError as error:
            raise ConfigError(f"a file that {folder / name}.yaml includes is not UTF-8; save it as that") from error
        except MissingConfigException as error:
            raise ConfigError(f"{folder / name}.yaml: {one_line(str(error))}") from error
        except HydraException as error:
            unknown = error.__cause__
            if not isinstance(unknown, (errors.ConfigAttributeError, errors.ConfigKeyError)):
                raise
            keys = [override.partition("=")[0] for override in overrides]
            key = next((key for key in keys if f"{key}.".startswith(f"{unknown.full_key}.")), unknown.full_key)
            settings = OmegaConf.to_container(compose(name), resolve=False)
            raise ConfigError(describe_unknown_key(key, settings)) from error


def describe_unknown_key(key: str, settings: dict) -> str:
    """One line that says which key of `settings` the user may have meant, and how to add `key`."""
    # first those that others are computed from
    keys = [other for other, _ in sorted(leaves(settings), key=lambda leaf: "${" in str(leaf[1]))]
    meant = [other for other in keys if other.endswith(f".{key.rpartition('.')[2]}")]
    if not 1 <= len(meant) <= 3:
        meant = difflib.get_close_matches(key, keys, n=1, cutoff=0.85)
    if meant:
        return f"{key} is not in the configuration; did you mean {' or '.join(meant)}? A new key needs a + before it"
    example = ", such as one of the checkpoint's own config," if key.startswith("model.") else ""
    return f"{key} is not in the configuration; a new key{example} needs a + before it: +{key}=..."
