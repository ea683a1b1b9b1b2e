"""The reference answer of a prompt, and short forms in which references and responses are compared."""

import json
import zlib
from collections.abc import Collection, Mapping
from pathlib import Path

from nemo_aligner.stored_files import read_record, write_record

ANSWER, _LABEL = "answer", "label"
MOST_LABELS = 12  # references with more distinct values are not labels
_NO_REFERENCES = {"prompt", "question", "text", "messages", "reward_model"}
_FILE = "reference_column.json"
_LONGEST = 60  # characters
_AROUND = " \"'`*"


def reference_column(reward_columns: Collection[str]) -> str:
    """The only dataset column that the reward reads beside the prompt, or else `answer`."""
    named = {*reward_columns} - _NO_REFERENCES
    return named.pop() if len(named) == 1 else ANSWER


def reference_text(record: Mapping[str, object], column: str) -> str | None:
    """The record's value in that column, or else in `label`, with data as JSON; None if it has neither."""
    value = next((record[key] for key in (column, _LABEL) if record.get(key) is not None), None)
    return value if isinstance(value, str | None) else json.dumps(value, ensure_ascii=False, default=str)


def reference_of(record: Mapping[str, object], column: str) -> str | None:
    """The `short_form` of the `reference_text`."""
    text = reference_text(record, column)
    return None if text is None else short_form(text)


def short_form(text: str) -> str:
    """In lower case, without quotes or a full stop around it. A long text is cut, and a checksum keeps it distinct."""
    plain = " ".join(text.encode(errors="replace").decode().lower().split())  # Arrow rejects surrogates
    plain = plain.lstrip(_AROUND).rstrip(f"{_AROUND}.!") or plain
    return plain if len(plain) <= _LONGEST else f"{plain[:_LONGEST]}… #{zlib.crc32(plain.encode()):08x}"


def save_reference_column(rollouts: Path, column: str) -> None:
    """Tell the readers of a run's folder `rollouts`, which do not load the reward. Raises OSError."""
    if column != read_reference_column(rollouts):
        rollouts.mkdir(parents=True, exist_ok=True)
        write_record(rollouts / _FILE, {"column": column})


def read_reference_column(rollouts: Path) -> str:
    return (read_record(rollouts / _FILE) or {}).get("column", ANSWER)
