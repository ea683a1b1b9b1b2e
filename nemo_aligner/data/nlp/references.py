"""Keeps a response from being the reference answer against which it is graded."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from nemo_aligner.data.nlp.chats import as_chat
from nemo_aligner.data.nlp.columns import MISSING, paths_in
from nemo_aligner.data.nlp.original_columns import ORIGINAL, originals_of
from nemo_aligner.data.nlp.prompt_forms import (
    END_OF_TEXT,
    LAST_MESSAGE,
    REFERENCE_COLUMNS,
    Reading,
    chat_column,
    is_implicit_reference,
    references_in,
)
from nemo_aligner.data.nlp.prompt_records import RecordForm


@dataclass(frozen=True)
class ResponseSource:
    """Where a row has its response.

    Attributes:
        row: as in the file.
        column: our name of the response's column, or `LAST_MESSAGE`, or `END_OF_TEXT`.
        text: the response, if a column that only repeats it is no reference either; otherwise None.
    """

    row: dict
    form: RecordForm
    column: str
    text: str | None = None

    def without_own_reference(self, record: dict, fields: dict, reading: Reading) -> dict:
        """The record with the row's first reference answer that is not the response, or without any.

        Args:
            record, reading: what `read_mapped` made of `fields`.
        """
        candidates = references_in({**fields, chat_column(fields) or "": None})
        if reading.answer is not MISSING and self._is_own(reading.answer, reading.answer_column):
            answer = next((value for value, column in candidates if not self._is_own(value, column)), MISSING)
            record = {key: value for key, value in record.items() if key != "answer"}
            record |= {} if answer is MISSING else {"answer": answer}
        if not self.form.columns:
            return record
        # Rewards can also name the file's columns, which `--columns` has moved or copied.
        own = [name for name in REFERENCE_COLUMNS if _overlap([name], self._paths(self.column))]
        originals = {key: value for key, value in originals_of(record).items() if key not in own}
        others = {key: value for key, value in record.items() if key == "answer" or key not in (*own, ORIGINAL)}
        return {**others, **({ORIGINAL: originals} if originals else {})}

    def _is_own(self, answer: object, column: str) -> bool:
        if column == self.column or (answer == self.text and is_implicit_reference(column)):
            return True
        return bool(self.form.columns) and _overlap(self._paths(column), self._paths(self.column))

    def _paths(self, column: str) -> list[str]:
        """The places in the file's row from which a column has its value."""
        names = dict(self.form.columns)
        if column == LAST_MESSAGE:
            chat = names.get("messages") or chat_column(self.row)
            length = len(as_chat(self.row[chat])) if chat in self.row else 0
            return [f"{chat}.-1", f"{chat}.{length - 1}"]
        return paths_in(self.row, names.get(name := "text" if column == END_OF_TEXT else column, name))


def _overlap(paths: Iterable[str], others: Sequence[str]) -> bool:
    return any(f"{a}.".startswith(f"{b}.") or f"{b}.".startswith(f"{a}.") for a in paths for b in others)
