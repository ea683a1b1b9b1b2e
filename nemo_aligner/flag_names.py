"""Names a setting in messages: by its config key or, for a user who gives flags, by the flag that sets it."""

import contextlib
from collections.abc import Iterator, Mapping

_flag_of: dict[str, str] = {}


@contextlib.contextmanager
def naming_flags(flag_of: Mapping[str, str]) -> Iterator[None]:
    """Make messages name the config keys in `flag_of` by their flags, within the context and in all threads."""
    _flag_of.update(flag_of)
    try:
        yield
    finally:
        _flag_of.clear()


def named(key: str) -> str:
    """Return a setting's name for a message: its flag (`--lr`) if one is registered, or else `key`."""
    return _flag_of.get(key, key)


def assigned(key: str, value: object) -> str:
    """Return a setting with its value as the user would write it: `--lr 0.1`, or else `model.optim.lr=0.1`."""
    return f"{_flag_of[key]} {value}" if key in _flag_of else f"{key}={value}"


def run_folder_setting() -> str:
    """Return the name of the run folder's setting, for a message that users of the command or of a script may see."""
    return _flag_of.get("exp_manager.explicit_log_dir", "--run, or exp_manager.explicit_log_dir")
