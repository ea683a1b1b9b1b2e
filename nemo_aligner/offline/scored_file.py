"""Reads the responses of an existing file as rollouts."""

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby, islice, repeat
from operator import itemgetter
from typing import Any

from nemo_aligner.common.log import warn_once
from nemo_aligner.common.terminal import counting
from nemo_aligner.data.chat.response_format import SCHEMA_ERROR
from nemo_aligner.data.nlp.held_out import content_of
from nemo_aligner.data.nlp.log_lines import with_whole_record
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.references import repeats
from nemo_aligner.data.nlp.rollout_file import context_of, read_response, saved_schema_error
from nemo_aligner.data.reward_parts import parts_in
from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.writing import text_digest
from nemo_aligner.sampling.rollout_lines import from_line

COPIES_PER_OTHER = 10  # at most 1 in this many rows differs in a copied column; a shorter file may be all correct


@dataclass(frozen=True)
class Row:
    """A row of a file of responses.

    Attributes:
        fields: as in the file.
        record: of its prompt.
        response: with our keys; see `read_response`.
    """

    number: int
    fields: dict[str, Any]
    record: dict[str, Any]
    response: dict[str, Any]

    @property
    def prompt(self) -> str:
        """The text that the model read, if the file has it; otherwise the chat's last message."""
        text = self.fields["prompt"] if isinstance(self.fields.get("prompt"), str) else self.record.get("text")
        return text or (self.record["messages"][-1]["content"] if "messages" in self.record else "")

    @property
    def conversation(self) -> str:
        """A key that is equal for rows whose responses answer the same prompt after the same earlier turns."""
        return content_of(self.record) + "".join(map(repr, context_of(self.response, has_reward=True)))

    def rollout(self, prompt: Prompt | None = None, number: int = 0) -> Rollout:
        """Return the row as a rollout: by default, the only rollout of a prompt whose index is the row's number."""
        own = {key: self.fields.get(key) for key in ("raw_response", "prompt_index")}
        line = {**self.response, **parts_in(self.fields), **own, "prompt": self.prompt}
        if problem := saved_schema_error(self.fields):
            line["details"] = {SCHEMA_ERROR: problem}
        return from_line(line, prompt or Prompt(NO_TOKENS, self.number, self.record), number)


class ResponseFile:
    """A file of responses, whose rows are read on demand.

    Args:
        default_reward: of a row without a reward column.

    Raises:
        ConfigError: one line with the file, the line and the fix.
    """

    def __init__(self, path: str, form: RecordForm, default_reward: float | None = None):
        self.records = form.open(path)
        self._form = form.for_file(self.records)
        self._default_reward = default_reward

    def __len__(self) -> int:
        return len(self.records)

    def rows(self, activity: str) -> Iterator[Row]:
        """Yield all rows in order; `activity` is shown with the progress."""
        yield from counting(self._read(range(len(self))), f"{activity} {self.records.source}", len(self))

    def groups(self) -> Iterator[list[Rollout]]:
        """Yield the file's rollouts grouped by prompt, in the order of the prompts' first rows.

        The rows of a prompt need not be adjacent. They are grouped in a temporary database, which spills to disk.
        """
        with contextlib.closing(sqlite3.connect("")) as index:
            index.execute("CREATE TABLE lines (row INTEGER PRIMARY KEY, prompt BLOB)")
            prompts = (text_digest(row.conversation) for row in self.rows("reading"))
            index.executemany("INSERT INTO lines VALUES (?, ?)", enumerate(prompts))
            ordered = index.execute("SELECT min(row) OVER (PARTITION BY prompt) AS first, row FROM lines ORDER BY 1, 2")
            for first, same in groupby(counting(ordered, "selecting", len(self)), key=itemgetter(0)):
                rows = enumerate(self._read([number for _, number in same]))
                yield [row.rollout(Prompt(NO_TOKENS, first, row.record), number) for number, row in rows]

    def warn_of_copies(self) -> None:
        """Warn if the column of the reference answers, whatever its name, nearly always repeats the responses."""
        answered = (row for row in self._read(range(len(self))) if row.response["response"])
        others = (row for row in answered if not repeats(row.record.get("answer"), row.response["response"]))
        if len(self) >= COPIES_PER_OTHER and next(islice(others, len(self) // COPIES_PER_OTHER, None), None) is None:
            warn_once(
                f"{self.records.source}: 90 % or more of the responses equal their reference answers; if one column is "
                "a copy of the other, name the true reference with --columns '{answer: NAME}'"
            )

    def possible_responses(self) -> Iterator[Row | None]:
        """Yield each row of a file that was given as prompts, read as if it were a file of responses.

        Yields None for a row that cannot be read in that way. Yields None for all rows if a column that might be a copy
        of the responses differs from them in some row, and so holds true reference answers.
        """
        return self._readable(has_copies=True) if self._has_copies else repeat(None, len(self))

    @cached_property
    def _has_copies(self) -> bool:
        """Whether the file's apparent reference answers are only copies of its responses.

        That is so if the two are equal in every row whose reference is in a column that may hold a copy. One row cannot
        tell a copy from a correct response, but the whole file can.
        """
        return all(row.response.get("may_be_copy", True) for row in self._readable(has_copies=False) if row)

    def _readable(self, has_copies: bool) -> Iterator[Row | None]:
        for number, fields in enumerate(self.records):
            try:
                yield self._row(number, fields, has_copies)
            except ConfigError:
                yield None

    def _read(self, numbers: Iterable[int]) -> Iterator[Row]:
        for number, fields in zip(numbers, self.records.read(numbers), strict=True):
            row = self._row(number, fields, has_copies=False)
            if (place := row.response.get("ignored_copy")) and not self._has_copies:
                warn_once(
                    f"{self.records.source}: {place!r} repeats the response in some rows, which are therefore graded "
                    "against another column than the rest; name the reference with --columns '{answer: NAME}'"
                )
            is_copy = row.response.get("may_be_copy") and self._has_copies
            yield self._row(number, fields, has_copies=True) if is_copy else row

    def _row(self, number: int, fields: dict[str, Any], has_copies: bool) -> Row:
        try:
            line = dict(with_whole_record(fields, self.records, number))
            record, response = read_response(line, self._form, False, self._default_reward, has_copies=has_copies)
        except ValueError as error:
            raise ConfigError(f"{self.records.place(number)}: {error}") from None
        return Row(number, fields, record, response)
