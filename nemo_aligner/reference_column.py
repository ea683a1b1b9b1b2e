"""Finds the column of a prompt's record that holds its reference answer."""

from collections.abc import Collection, Mapping

from nemo_aligner.labels import label_column, value_text

_NO_REFERENCES = {"prompt", "question", "text", "messages", "reward_model"}


def candidate_columns(read: Collection[str]) -> list[str]:
    """Return the columns that a reward reads and that may hold reference answers; none if it reads `answer`."""
    return [] if "answer" in read else sorted({*read} - _NO_REFERENCES)


def reference_column(record: Mapping[str, object], columns: Collection[str]) -> str | None:
    """Return the name of the column with a record's reference answer; None if that value is missing or null.

    If the record has exactly one of the candidate `columns`, that is the column. Otherwise it is `answer` or `label`.
    """
    present = [name for name in columns if name in record]
    names = present if len(present) == 1 else ("answer", label_column(record))
    return next((name for name in names if value_text(record.get(name)) is not None), None)


def reference_text(record: Mapping[str, object], columns: Collection[str]) -> str | None:
    """Return a record's reference answer as text; None if it has none. `columns` are the candidate columns."""
    return value_text(record.get(reference_column(record, columns) or ""))
