"""Messages name settings by their keys. For a user who gives flags, this puts the flags in their place."""

import contextlib
import re
from collections.abc import Iterator, Mapping

_QUOTED = r"""(?<!\w)(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""  # as by repr; an apostrophe opens no quotation
_flag_of: dict[str, str] = {}


@contextlib.contextmanager
def naming_flags(flag_of: Mapping[str, str]) -> Iterator[None]:
    """Context manager in which `with_flags` replaces these keys, in all threads."""
    _flag_of.update(flag_of)
    try:
        yield
    finally:
        _flag_of.clear()


def with_flags(message: str) -> str:
    """Replace keys by their flags, and `KEY=VALUE` by `FLAG VALUE`.

    A key stays if the message also names its flag or corrects a misspelled key, and within quotes, where messages put
    the user's own text.
    """
    if "did you mean" in message:
        return message
    for key, flag in _flag_of.items():
        message = message.replace(f"({flag}, or {key})", f"({flag})")
        if key in message and not re.search(rf"{flag}(?![\w-])", message):
            message = _replace_key(message, key, flag)
    return message


def _replace_key(message: str, key: str, flag: str) -> str:
    def replacement(found: re.Match[str]) -> str:
        return found["quoted"] or (f"{flag} " if found[0].endswith("=") else flag)

    return re.sub(rf"(?P<quoted>{_QUOTED})|(?<![\w.]){re.escape(key)}(?:=|(?!\w|\.\w))", replacement, message)
