"""The short forms in which a report compares references and responses, and the columns that a run saves for it."""

import zlib
from collections.abc import Collection, Mapping
from pathlib import Path

from nemo_aligner.labels import LabelSet, label_key
from nemo_aligner.reference_column import reference_text
from nemo_aligner.stored_files import read_record, write_record

_FILE = "reward_columns.json"
_LONGEST = 60  # characters


def reference_of(record: Mapping[str, object], columns: Collection[str]) -> str | None:
    """The `short_form` of the `reference_text`."""
    text = reference_text(record, columns)
    return None if text is None else short_form(text)


def short_form(text: str) -> str:
    """Return the `label_key` of a text. Of a long one, only the two ends and a checksum are kept."""
    plain = label_key(text.encode(errors="replace").decode())  # Arrow rejects surrogates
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
