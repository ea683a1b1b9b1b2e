"""Texts as they are typed on the command line."""

import re
import shlex
from collections.abc import Sequence

from hydra.core.hydra_config import HydraConfig
from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.data.nlp.columns import LATEX_WITH_N
from nemo_aligner.errors import ConfigError, one_line
from nemo_aligner.log import log, warn_once

# The first alternative skips texts in single quotes, where a backslash is text.
_DOUBLE_QUOTED = re.compile(r"""(?:^|(?<=[{\[:,]))\s*(?:'(?:[^']|'')*'|"((?:[^"\\]|\\.)*)")""", re.DOTALL)
_MEANT_ESCAPE = re.compile(r"""\\(?:[\\"/ntr\n ]|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})""")
_LATEX = re.compile(
    rf"\\(?:{LATEX_WITH_N}|times|text(?:bf|it|rm|tt)?|theta|tau|tan|tfrac|tilde|triangle|right(?:arrow)?|rho|rangle|rfloor|rceil)"
    "(?![a-zA-Z])"
)
_CONTROL_CHARACTERS = {"n": ("a line break", r"\x0a"), "t": ("a tab", r"\x09"), "r": ("a carriage return", r"\x0d")}


def read_escapes(cfg: DictConfig, key: str, overrides: Sequence[str] | None = None) -> None:
    r"""Replace `\n` by a new line and `\\` by a backslash in the end strings at `key`, if the command line sets them.

    Hydra leaves both as they are, even in double quotes, where YAML files and JSON replace them.

    Args:
        overrides: those of the command line, if Hydra has not read it itself.
    """
    typed, name = OmegaConf.select(cfg, key), key.rpartition(".")[-1]
    if overrides is None:
        overrides = HydraConfig.get().overrides.task if HydraConfig.initialized() else ()
    if not OmegaConf.is_list(typed) or not any(name in line for line in overrides):
        return
    texts = [with_escapes_read(text) if isinstance(text, str) else text for text in typed]
    if texts != typed:
        OmegaConf.update(cfg, key, texts)
        log.info(rf"{key}: on the command line, \n is a new line and \\ a backslash, which gives {texts}")


def with_escapes_read(text: str) -> str:
    return re.sub(r"\\[n\\]", lambda escape: "\n" if escape[0] == r"\n" else "\\", text)


def check_backslashes(option: str, text: str) -> None:
    r"""Raise ConfigError if YAML would take a backslash of LaTeX or a regular expression for an escape.

    `\t` or `\r` before other lowercase letters may be meant either way, and stays an escape, with a warning.
    """
    for in_quotes in _DOUBLE_QUOTED.findall(text):
        for escape in re.finditer(r"\\(?:[\\\"/]|[a-zA-Z]+|.)", in_quotes or ""):
            character, spelling = _CONTROL_CHARACTERS.get(escape[0][1], ("an escape", ""))
            otherwise = f"if that is meant, write {spelling} for {escape[0][:2]}; " if spelling else ""
            message = (
                f"{option}: within double quotes, YAML reads the backslash of {escape[0]} as {character}; {otherwise}"
                f"to keep the backslash, write \\{escape[0]}"
            )
            if not _MEANT_ESCAPE.match(in_quotes, escape.start()) or _LATEX.match(in_quotes, escape.start()):
                raise ConfigError(message)
            if re.match(r"\\[tr][a-z]", escape[0]):
                warn_once(message)


def check_overrides(overrides: Sequence[str], may_sweep: bool = False) -> None:
    """Refuse what Hydra cannot read, which mostly is a text without the quotes that it wants.

    Args:
        may_sweep: commas may separate values for several runs.

    Raises:
        ConfigError: one line with the setting and how to write it.
    """
    parser = OverridesParser.create()
    for place, override in enumerate(overrides):
        if "=" not in override and not override.startswith("~"):
            raise ConfigError(no_setting(overrides, place))
    for override in overrides:
        key, _, value = override.partition("=")
        try:
            if not parser.parse_override(override).is_sweep_override() or may_sweep:
                continue
            reason = "a comma separates values for several runs"
        except HydraException:
            reason = "Hydra cannot read it"
        advice = f"in a text, quote it for Hydra, too: {quoted(key, value)}"
        if value.startswith(("[", "{")):
            advice = f"check its brackets, and the quotes of its texts; or, if it is a text: {quoted(key, value)}"
        raise ConfigError(f"{key}={one_line(value, 100)}: {reason}; {advice}")


def no_setting(arguments: Sequence[str], place: int) -> str:
    """What to say of an argument without a `=`: it may belong to the sentence that began before it."""
    line = f"{arguments[place]!r} is not a setting; write key=value"
    start = next((before for before in range(place - 1, -1, -1) if "=" in arguments[before]), None)
    if start is None:
        return line
    end = next((after for after in range(place, len(arguments)) if "=" in arguments[after]), len(arguments))
    key, _, value = " ".join(arguments[start:end]).partition("=")
    typed = shlex.quote(f"{key}={value}") if _is_collection(value) else quoted(key, value)
    return f"{line}, with quotes around a value that has spaces: {typed}"


def _is_collection(value: str) -> bool:
    """Whether Hydra reads it as a list or a mapping."""
    try:
        return not isinstance(OverridesParser.create().parse_override(f"x={value}").value(), str | int | float)
    except HydraException:
        return False


def quoted(key: str, text: str) -> str:
    """A setting as it is typed in a shell, so that Hydra takes any text as it is."""
    text = re.sub(r'(\\*)("|$)', lambda end: 2 * end[1] + ('\\"' if end[2] else ""), text)
    return shlex.quote(f'{key}="{text}"')
