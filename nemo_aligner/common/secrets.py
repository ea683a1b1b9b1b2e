"""Declares which settings can hold a secret, and hides them where settings leave the process. Imports nothing large.

A digest takes the place of a secret, so that a change still shows. `SECURITY.md` lists where the values do appear.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

# By dotted key: a reward's options, and the fields of requests. Each value is hidden as a whole.
_OPTIONS = re.compile(r"model\.rs\.(reward|rewards\.[^.]+)\.kwargs\.|(--)?extra[_-]body(\.|$)")
# An entry that names an MCP server is hidden after the program or the host, and whole if it begins with a variable.
_TOOLS = re.compile(r"(model\.rs\.environment\.)?tools$")
_MCP_SERVER = re.compile(r"(mcp:\s*)?(?:(https?://)(?:[^/?#]*@)?([^/?#]*)|(?(1)([^\s=]*(?!\S)|)|(?!)))")
# Of an endpoint or a proxy, the user, the password and the query are hidden.
_URL = re.compile(r"(https?://)([^/?#\s]*@)?([^?#\s]*)(\?[^#\s]*)?")
SECRET_FLAGS = ("--kwargs", "--tools", "--extra-body")
_SETTING_OR_FLAG = re.compile(rf"\+*model\.rs\b.*(kwargs|tools)|({'|'.join(SECRET_FLAGS)})=", re.DOTALL)
_DIGEST = re.compile(r"(?:^| )hidden [0-9a-f]{8}$")


def is_hidden(value: object) -> bool:
    """Return whether a setting's value, or an entry of it, stands for a secret that `hidden` has replaced."""
    entries = value if isinstance(value, list) else [value]
    return any(isinstance(entry, str) and _DIGEST.search(entry) for entry in entries)


def hidden(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return nested settings, or settings by dotted key, without their secrets."""
    return {key: hidden_in(value, key) for key, value in settings.items()}


def has_secrets(settings: Mapping[str, Any]) -> bool:
    """Return whether `hidden` would change a run's nested settings."""
    return hidden(settings) != settings


def hidden_in(section: Any, key: str = "") -> Any:
    """Return a copy of the value or the nested settings at the dotted `key`, by default of all, without secrets."""
    if isinstance(section, dict):
        return {name: hidden_in(value, f"{key}.{name}".lstrip(".")) for name, value in section.items()}
    if _OPTIONS.match(key):
        return section if section is None or is_hidden(section) else _digest(section)
    if _TOOLS.match(key) and section:
        return shown_tool(section) if isinstance(section, str) else [shown_tool(entry) for entry in section]
    return section


def shown_tool(target: str) -> str:
    """Return an entry of `--tools` without a server's variables, arguments, credentials, path and query."""
    found = _MCP_SERVER.match(target) if isinstance(target, str) else None
    if found is None or is_hidden(target):
        return target
    prefix, scheme, host, program = found.groups("")
    shown = f"{prefix}{scheme}{host}{program}"
    return target if shown == target else f"{shown} {_digest(target)}"


def without_credentials(text: str) -> str:
    """Return a text in which no URL has a user, a password or a query."""
    return _URL.sub(lambda url: f"{url[1]}{url[3]}", text)


def hidden_arguments(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the words of a command line, without the values that can hold secrets."""
    for before, word in zip(["", *arguments], arguments, strict=False):
        if before in SECRET_FLAGS:
            yield shown_tool(word) if before == "--tools" else "hidden"
        elif _SETTING_OR_FLAG.match(word):
            yield f"{word.partition('=')[0]}=hidden"
        else:
            yield word


def _digest(value: object) -> str:
    return f"hidden {hashlib.sha256(ascii(value).encode()).hexdigest()[:8]}"
