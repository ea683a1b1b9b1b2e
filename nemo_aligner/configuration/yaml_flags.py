"""Parses flags whose value is a YAML mapping, such as `--kwargs`, and reports text that YAML would misread."""

import json
import re
from typing import Any

import yaml

from nemo_aligner.common.log import warn_once
from nemo_aligner.common.secrets import SECRET_FLAGS
from nemo_aligner.data.nlp.columns import LATEX_WITH_N, TYPED_LINE_BREAK
from nemo_aligner.errors import ConfigError, quoted

# The first alternative skips texts in single quotes, where a backslash is text.
_DOUBLE_QUOTED = re.compile(r"""(?:^|(?<=[{\[:,]))\s*(?:'(?:[^']|'')*'|"((?:[^"\\]|\\.)*)")""", re.DOTALL)
_MEANT_ESCAPE = re.compile(r"""\\(?:[\\"/ntr\n ]|x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8})""")
_LATEX = re.compile(
    rf"\\(?:{LATEX_WITH_N}|times|text(?:bf|it|rm|tt)?|theta|tau|tan|tfrac|tilde|triangle|right(?:arrow)?|rho|rangle|rfloor|rceil)"
    "(?![a-zA-Z])"
)
_CONTROL_CHARACTERS = {"n": ("a line break", r"\x0a"), "t": ("a tab", r"\x09"), "r": ("a carriage return", r"\x0d")}
_NUMBER = re.compile(r"[-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
# YAML leaves one backslash of these, and a column template reads that as a line break.
_DOUBLED_BEFORE_N = re.compile(rf"(?<!\\)\\{TYPED_LINE_BREAK}[a-zA-Z]+")


def mapping(option: str, text: str | None) -> dict[Any, Any]:
    """Return the value `text` of the flag `option`, parsed as a YAML mapping. No text gives an empty mapping.

    Raises:
        ConfigError: if the text is not a YAML mapping, or has a backslash that YAML would swallow.
    """
    _check_backslashes(option, text or "")
    try:
        value = yaml.safe_load(text or "{}")
        json.dumps(value, default=str, skipkeys=True)  # an alias can make a mapping contain itself
    except Exception:  # PyYAML lets Python's own errors through for values such as an impossible date
        value = None
    if not isinstance(value, dict):
        shown = option if option in SECRET_FLAGS else f"{option}={text!r}"
        raise ConfigError(f"{shown} is not a YAML mapping, such as '{{name: value}}'")
    _warn_of_changed_values(option, text or "")
    return value


def _warn_of_changed_values(option: str, text: str) -> None:
    for token in yaml.scan(text):
        if not isinstance(token, yaml.ScalarToken):
            continue
        typed = text[token.start_mark.index : token.end_mark.index]
        if token.style not in ("|", ">") and "\n" in typed.replace("\\\n", ""):
            warn_once(f"{option}: YAML joins the lines of {quoted(typed, 40)}; write \\n, within double quotes")
        elif token.plain and (surprise := _surprise(typed)):
            warn_once(f"{option}: YAML reads {typed} as {surprise}")


def _surprise(typed: str) -> str | None:
    """Return a description and a fix if YAML 1.1 reads an unquoted value unexpectedly, such as `no` as False.

    Returns None if JSON or Python would read the value in the same way.
    """
    try:
        value = yaml.safe_load(f"[{typed}]")[0]
    except yaml.YAMLError:  # it has a meaning only in its place, such as the merge key
        return None
    number = float(typed) if _NUMBER.fullmatch(typed) else None
    if isinstance(value, str):
        return None if number is None else f"a text; for a number, write {yaml.safe_dump([number])[2:].strip()}"
    is_as_typed = value is None or value == number or typed.lower() in ("true", "false")
    return None if is_as_typed or isinstance(value, list | dict) else f"{value!r}; quote it if it is a text"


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
