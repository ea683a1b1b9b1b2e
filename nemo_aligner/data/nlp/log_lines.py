"""Completes the lines of a run's rollout log, which has a prompt's whole record only beside its first response."""

import functools
from typing import Any

from nemo_aligner.data.files.records import RecordFile


def with_whole_record(line: dict[str, Any], file: RecordFile) -> dict[str, Any]:
    """A row of `file` with all columns of its prompt under `record`; a row that is not of a log stays as it is."""
    if (key := _prompt_of(line)) is None:
        return line
    # A table has nulls for the columns that only other lines have.
    own = {name: value for name, value in line["record"].items() if value is not None}
    return {**line, "record": {**line["record"], **_first_records(file).get(key, {}), **own}}


def _prompt_of(line: dict[str, Any]) -> int | None:
    """The text counts too, since the logs of several splits or runs may have been joined."""
    is_of_log = line.get("step") is not None and isinstance(line.get("record"), dict)
    return hash((str(line.get("prompt_index")), str(line.get("prompt")))) if is_of_log else None


@functools.lru_cache(maxsize=4)
def _first_records(file: RecordFile) -> dict[int, dict[str, Any]]:
    records: dict[int, dict[str, Any]] = {}
    for line in file.scan():
        if (key := _prompt_of(line)) is not None:
            records.setdefault(key, line["record"])
    return records
