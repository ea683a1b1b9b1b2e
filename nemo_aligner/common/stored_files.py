"""Reads and atomically writes the library's own state files, each of which has a format number.

Raise a file's number when an older release would misread it, and convert the older form in `migration.py`.
"""

import contextlib
import json
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from nemo_aligner.errors import ConfigError

PRIVATE = 0o600  # the mode of a file that can hold an API key
EARLIER_SCORES = "earlier_scores"  # in a run's folder, with a subfolder `step_N` for each change of the reward
FORMAT_KEY = "format"
SETTINGS_FORMAT = 3  # of the settings in a checkpoint, a run's YAML file, and a job's job.json and rules.json
INPUTS_FORMAT = 2  # of a run's inputs.json and pending.json


@contextlib.contextmanager
def replacing(path: Path, is_private: bool = False) -> Iterator[Path]:
    """Yield the path of an empty file, whose content atomically replaces `path` on exit.

    After a kill or an error, `path` has either all of the new content or its earlier content. With
    `is_private`, only the owner can read it.
    """
    partial = path.with_name(f".partial-{path.name}")
    try:
        partial.unlink(missing_ok=True)
        partial.touch(PRIVATE if is_private else 0o666)
        yield partial
        with open(partial, "ab") as file:
            os.fsync(file.fileno())
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


@contextlib.contextmanager
def workspace(path: Path, purpose: str) -> Iterator[Path]:
    """Yield an empty hidden folder beside `path`, and delete it on exit.

    Its name follows from both arguments, so the next attempt deletes what a killed one has left.
    """
    folder = path.with_name(f".partial-{path.name:.100}-{purpose}")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(0o700)
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def write_atomically(path: Path, text: str, is_private: bool = False) -> None:
    """Write `text` to `path` as UTF-8, so that a kill or an error never leaves a partly written file."""
    with replacing(path, is_private) as partial:
        partial.write_bytes(text.encode())


def write_record(path: Path, content: Mapping[str, Any], number: int = 1, is_private: bool = False) -> None:
    """Write `content` atomically as a JSON object, with the format number `number`."""
    write_atomically(path, json.dumps({FORMAT_KEY: number, **content}, indent=1), is_private)


def read_record(path: Path) -> dict[str, Any]:
    """Return the JSON object in a state file of format 1; see `read_numbered_record`."""
    return read_numbered_record(path, 1)[1]


def read_numbered_record(path: Path, newest: int) -> tuple[int, dict[str, Any]]:
    """Return a state file's format number, 0 without one, and its JSON object, empty if the file is missing or empty.

    Raises ConfigError if the format number is above `newest`.
    """
    content = json.loads(path.read_text(encoding="utf-8") or "{}") if path.is_file() else {}
    check_format(number := content.pop(FORMAT_KEY, 0), newest, path)
    return number, content


def check_format(number: object, newest: int, path: Path) -> None:
    """Raise ConfigError unless `number`, the format version of the file at `path`, is an integer up to `newest`."""
    if not isinstance(number, int) or number > newest:
        raise ConfigError(
            f"{path} has {FORMAT_KEY} {number!r}, but this version reads formats up to {newest}; use the version of "
            "megatron-rs that wrote it, or a later one"
        )
