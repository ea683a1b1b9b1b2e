"""The reference answer of a prompt, and short forms in which references and responses are compared."""

import zlib
from collections.abc import Collection, Mapping
from pathlib import Path

from nemo_aligner.labels import LabelSet, label_column, value_text
from nemo_aligner.stored_files import read_record, write_record

_NO_REFERENCES = {"prompt", "question", "text", "messages", "reward_model"}
_FILE = "reward_columns.json"
_LONGEST = 60  # characters
_AROUND = " \"'`*"


def candidate_columns(read: Collection[str]) -> list[str]:
    """Of the names that a reward reads, those that may hold the references. Empty if `answer` is among them."""
    return [] if "answer" in read else sorted({*read} - _NO_REFERENCES)


def reference_column(record: Mapping[str, object], columns: Collection[str]) -> str | None:
    """Return the only one of the `candidate_columns` that a record has, or else `answer` or `label`; None if null."""
    present = [name for name in columns if name in record]
    names = present if len(present) == 1 else ("answer", label_column(record))
    return next((name for name in names if value_text(record.get(name)) is not None), None)


def reference_text(record: Mapping[str, object], columns: Collection[str]) -> str | None:
    """Return the `value_text` of a record's `reference_column`."""
    return value_text(record.get(reference_column(record, columns) or ""))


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


def is_shortened(short: str) -> bool:
    """Return whether a result of `short_form` lacks the middle of its text."""
    return len(short) > _LONGEST


def save_references(rollouts: Path, columns: list[str], labels: LabelSet | None) -> None:
    """Save the `candidate_columns` and the label set in a run's folder `rollouts`, for its readers. Raises OSError."""
    if (columns, labels) != read_references(rollouts):
        write_record(rollouts / _FILE, {"columns": columns, "label_set": None if labels is None else labels.saved()})


def read_references(rollouts: Path) -> tuple[list[str], LabelSet | None]:
    """Return what `save_references` has saved. Versions before 0.10.0 saved no label set."""
    record = read_record(rollouts / _FILE)
    return record.get("columns", []), LabelSet.from_saved(record.get("label_set"))
