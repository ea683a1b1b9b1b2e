"""Recognizes the responses and rewards that 0.13.0 saved for a function from a cell or a script.

That release identified such a function by the SHA-256 of its plain cloudpickle. Today's pickle has that digest at its
end, where unpickling ignores it, and the function's digest has the form `<digest in 0.13.0>+<digest today>`.
"""

import hashlib
import re
from collections.abc import Mapping

import cloudpickle

_MARK = b"\n0.13.0 "
_AT_END = re.compile(re.escape(_MARK) + rb"([0-9a-f]{64})")
_BOTH = re.compile(r"([0-9a-f]{64})\+[0-9a-f]{16}")


def ending_of_pickle(code: object) -> bytes:
    """Return the bytes to append to the pickle of a function or class; none if 0.13.0 could not pickle it."""
    try:
        return _MARK + hashlib.sha256(cloudpickle.dumps(code)).hexdigest().encode()
    except Exception:  # an object's own pickling can raise anything
        return b""


def with_digest_in_0_13(digest: str, content: bytes) -> str:
    """Return today's `digest` of the pickle `content`, preceded by the function's digest in 0.13.0.

    A pickle that 0.13.0 has written has no ending.
    """
    ending = _AT_END.fullmatch(content[-len(_MARK) - 64 :])
    return f"{ending[1].decode() if ending else hashlib.sha256(content).hexdigest()}+{digest[:16]}"


def as_in_0_13(identity: str) -> str:
    """Return a text with the digests of pickled functions, as 0.13.0 wrote it for the same functions."""
    return _BOTH.sub(r"\1", identity)


def changed_keys(saved: Mapping[str, object], settings: Mapping[str, object]) -> list[str]:
    """Return the names of the `settings` that differ from the `saved` ones, which 0.13.0 may have written."""
    changed = [name for name, value in settings.items() if saved.get(name) != value]
    return [name for name in changed if repr(saved.get(name)) != as_in_0_13(repr(settings[name]))]
