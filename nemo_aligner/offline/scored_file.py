"""The responses of an existing file, grouped by prompt."""

import contextlib
import sqlite3
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter

from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.nlp.held_out import content_of
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import read_response
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.lines import Line
from nemo_aligner.offline.writing import text_digest
from nemo_aligner.terminal import counting

_ROWS_AT_ONCE = 4096
_KEPT = ("opening", "reasoning_content", "well_formed")


def groups_of_file(path: str, form: RecordForm) -> Iterator[list[Line]]:
    """The lines of each prompt, in the order of the prompts' first lines. The index of the rows spills to disk.

    Raises:
        ConfigError: one line with the file, the line and the fix.
    """
    file = RecordFile(path, form.encoding, form.delimiter)
    with contextlib.closing(sqlite3.connect("")) as index:
        index.execute("CREATE TABLE lines (row INTEGER PRIMARY KEY, prompt BLOB)")
        for start in counting(range(0, len(file), _ROWS_AT_ONCE), "reading", -(-len(file) // _ROWS_AT_ONCE)):
            rows = range(start, min(len(file), start + _ROWS_AT_ONCE))
            prompts = (text_digest(content_of(line["record"])) for line in _lines(file, list(rows), form))
            index.executemany("INSERT INTO lines VALUES (?, ?)", zip(rows, prompts, strict=True))
        ordered = index.execute("SELECT min(row) OVER (PARTITION BY prompt) AS first, row FROM lines ORDER BY 1, 2")
        for _, same in groupby(ordered, key=itemgetter(0)):
            yield list(_lines(file, [row for _, row in same], form))


def _lines(file: RecordFile, rows: list[int], form: RecordForm) -> Iterator[Line]:
    for row, fields in zip(rows, file.read(rows), strict=True):
        try:
            record, response = read_response(dict(fields), form, default_reward=None)
        except ValueError as error:
            raise ConfigError(f"{file.place(row)}: {error}") from None
        yield {**response, **{key: fields[key] for key in _KEPT if fields.get(key) is not None}, "record": record}
