"""What a message calls a setting: its key or, for a user who gives flags, the flag that sets it."""

import contextlib
from collections.abc import Iterator, Mapping

_flag_of: dict[str, str] = {}


@contextlib.contextmanager
def naming_flags(flag_of: Mapping[str, str]) -> Iterator[None]:
    """Context manager in which these keys are called by their flags, in all threads."""
    _flag_of.update(flag_of)
    try:
        yield
    finally:
        _flag_of.clear()


def named(key: str) -> str:
    """Such as `model.optim.lr` or `--lr`."""
    return _flag_of.get(key, key)


def assigned(key: str, value: object) -> str:
    """Such as `model.optim.lr=0.1` or `--lr 0.1`."""
    return f"{_flag_of[key]} {value}" if key in _flag_of else f"{key}={value}"


def run_folder_setting() -> str:
    """For code that does not know whether the user runs the command or a script."""
    return _flag_of.get("exp_manager.explicit_log_dir", "--run, or exp_manager.explicit_log_dir")
