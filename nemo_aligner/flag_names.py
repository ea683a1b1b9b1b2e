"""Messages name settings by their keys. For a user who gives flags, this puts the flags in their place."""

import contextlib
import re
from collections.abc import Iterator, Mapping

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
    """`KEY=VALUE` becomes `FLAG VALUE`. A key stays beside its flag, and in the correction of a misspelled key."""
    if "did you mean" in message:
        return message
    for key, flag in _flag_of.items():
        message = re.sub(rf"\({flag}, or {re.escape(key)}\)", f"({flag})", message)
        if not re.search(rf"{flag}(?![\w-])", message):
            message = re.sub(rf"(?<![\w.]){re.escape(key)}=", f"{flag} ", message)
            message = re.sub(rf"(?<![\w.]){re.escape(key)}(?!\w|\.\w)", flag, message)
    return message
