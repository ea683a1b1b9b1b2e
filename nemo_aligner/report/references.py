"""The reference answer of a prompt, and short forms in which references and responses are compared."""

import json
import zlib
from collections.abc import Collection, Mapping
from pathlib import Path

from nemo_aligner.stored_files import read_record, write_record

_USUAL = ("answer", "label")
MOST_LABELS = 12  # references with more distinct values are not labels
_NO_REFERENCES = {"prompt", "question", "text", "messages", "reward_model"}
_FILE = "reward_columns.json"
_LONGEST = 60  # characters
_AROUND = " \"'`*"


def candidate_columns(read: Collection[str]) -> list[str]:
    """Of the names that a reward reads, those that may hold the references. Empty if `answer` is among them."""
    return [] if _USUAL[0] in read else sorted({*read} - _NO_REFERENCES)


def reference_text(record: Mapping[str, object], columns: Collection[str]) -> str | None:
    """The record's value in the only one of the `candidate_columns` that it has, or else in `answer` or `label`.

    Data is written as JSON. None if there is no value.
    """
    present = [name for name in columns if name in record]
    values = (record.get(name) for name in (present if len(present) == 1 else _USUAL))
    value = next((each for each in values if each is not None and each == each), None)  # NaN differs from itself
    value = int(value) if isinstance(value, float) and value.is_integer() else value
    return value if isinstance(value, str | None) else json.dumps(value, ensure_ascii=False, default=str)


def reference_of(record: Mapping[str, object], columns: Collection[str]) -> str | None:
    """The `short_form` of the `reference_text`."""
    text = reference_text(record, columns)
    return None if text is None else short_form(text)


def short_form(text: str) -> str:
    """In lower case, without quotes or a full stop around it. A long text keeps its two ends, and a checksum."""
    plain = " ".join(text.encode(errors="replace").decode().lower().split())  # Arrow rejects surrogates
    plain = plain.lstrip(_AROUND).rstrip(f"{_AROUND}.!") or plain
    if len(plain) <= _LONGEST:
        return plain
    return f"{plain[: _LONGEST // 2]} … {plain[-_LONGEST // 2 :]} #{zlib.crc32(plain.encode()):08x}"


def save_candidate_columns(rollouts: Path, columns: list[str]) -> None:
    """Tell the readers of a run's folder `rollouts`, which do not load the reward. Raises OSError."""
    if columns != read_candidate_columns(rollouts):
        write_record(rollouts / _FILE, {"columns": columns})


def read_candidate_columns(rollouts: Path) -> list[str]:
    return read_record(rollouts / _FILE).get("columns", [])
