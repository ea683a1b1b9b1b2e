"""Names a setting in messages: by its config key or, for a user who gives flags, by the flag that sets it."""

import contextlib
from collections.abc import Iterator, Mapping

_flag_of: dict[str, str] = {}
_takes_keys = True
_is_command = False


@contextlib.contextmanager
def naming_flags(flag_of: Mapping[str, str], takes_keys: bool = True) -> Iterator[None]:
    """Make messages name the config keys in `flag_of` by their flags, within the context and in all threads.

    Args:
        takes_keys: whether the command also accepts other settings, as key=value; see `can_set`.
    """
    global _is_command, _takes_keys
    _flag_of.update(flag_of)
    _takes_keys = takes_keys
    _is_command = True
    try:
        yield
    finally:
        _flag_of.clear()
        _takes_keys = True
        _is_command = False


def can_set(key: str) -> bool:
    """Return whether the running command accepts a setting, so that a message may advise changing it."""
    return _takes_keys or key in _flag_of


def named(key: str) -> str:
    """Return a setting's name for a message: its flag (`--lr`) if one is registered, or else `key`."""
    return _flag_of.get(key, key)


def assigned(key: str, value: object) -> str:
    """Return a setting with its value as the user would write it: `--lr 0.1`, or else `model.optim.lr=0.1`."""
    return f"{_flag_of[key]} {value}" if key in _flag_of else f"{key}={value}"


def flag_or_setting(flag: str, setting: str) -> str:
    """Return the advice that the user can paste: `flag` within a command, and otherwise a script's `setting`."""
    return flag if _is_command else setting


def run_folder_setting() -> str:
    """Return the name of the run folder's setting, for a message that users of the command or of a script may see."""
    return _flag_of.get("exp_manager.explicit_log_dir", "--run, or exp_manager.explicit_log_dir")
