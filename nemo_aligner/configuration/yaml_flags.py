"""Flags whose value is a YAML mapping, such as `--kwargs`, and the places where YAML would misread typed text."""

import re
from typing import Any

import yaml

from nemo_aligner.data.nlp.columns import LATEX_WITH_N
from nemo_aligner.errors import ConfigError, quoted
from nemo_aligner.log import warn_once

# The first alternative skips texts in single quotes, where a backslash is text.
_DOUBLE_QUOTED = re.compile(r"""(?:^|(?<=[{\[:,]))\s*(?:'(?:[^']|'')*'|"((?:[^"\\]|\\.)*)")""", re.DOTALL)
_MEANT_ESCAPE = re.compile(r"""\\(?:[\\"/ntr\n ]|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})""")
_LATEX = re.compile(
    rf"\\(?:{LATEX_WITH_N}|times|text(?:bf|it|rm|tt)?|theta|tau|tan|tfrac|tilde|triangle|right(?:arrow)?|rho|rangle|rfloor|rceil)"
    "(?![a-zA-Z])"
)
_CONTROL_CHARACTERS = {"n": ("a line break", r"\x0a"), "t": ("a tab", r"\x09"), "r": ("a carriage return", r"\x0d")}
# YAML leaves one backslash of these, and a column template reads that as a line break.
_DOUBLED_BEFORE_N = re.compile(rf"(?<!\\)\\\\(?!(?:{LATEX_WITH_N})(?![a-zA-Z]))n[a-zA-Z]+")
_OCTAL_OR_BASE_60 = re.compile(r"[-+]?(?:0[0-7]+|[1-9][0-9]*(?::[0-5]?[0-9])+)")


class _Loader(yaml.SafeLoader):
    """Reads 1e-3 as a number, as JSON and config files do. YAML 1.1 needs both a point and a sign in the exponent."""


_Loader.add_implicit_resolver(
    "tag:yaml.org,2002:float", re.compile(r"[-+]?[0-9]+(?:\.[0-9]*)?[eE][-+]?[0-9]+$"), list("-+0123456789")
)


def mapping(option: str, text: str | None) -> dict[Any, Any]:
    """The value of the flag `option`; empty without a text.

    Raises:
        ConfigError: if the text is no YAML mapping, or has a backslash that YAML would swallow.
    """
    _check_backslashes(option, text or "")
    try:
        value = yaml.load(text or "{}", _Loader)
    except yaml.YAMLError:
        value = None
    if not isinstance(value, dict):
        raise ConfigError(f"{option}={text!r} is not a YAML mapping, such as '{{name: value}}'")
    _warn_of_changed_values(option, text or "")
    return value


def _warn_of_changed_values(option: str, text: str) -> None:
    for token in yaml.scan(text):
        if not isinstance(token, yaml.ScalarToken):
            continue
        typed = text[token.start_mark.index : token.end_mark.index]
        if token.plain and _OCTAL_OR_BASE_60.fullmatch(typed):
            warn_once(f"{option}: YAML reads {typed} as the number {yaml.safe_load(typed)}; quote it if it is a text")
        elif token.style not in ("|", ">") and "\n" in typed.replace("\\\n", ""):
            warn_once(f"{option}: YAML joins the lines of {quoted(typed, 40)}; write \\n, within double quotes")


def _check_backslashes(option: str, text: str) -> None:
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
        if option == "--columns" and (doubled := _DOUBLED_BEFORE_N.search(in_quotes or "")):
            warn_once(f"{option}: {doubled[0]} begins with a line break; to keep the backslash, write \\\\{doubled[0]}")
