"""The responses of an existing file, grouped by prompt."""

import contextlib
import sqlite3
from collections.abc import Iterator, Sequence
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

_KEPT = ("opening", "reasoning_content", "well_formed")


def groups_of_file(path: str, form: RecordForm) -> Iterator[list[Line]]:
    """The lines of each prompt, in the order of the prompts' first lines. The index of the rows spills to disk.

    Raises:
        ConfigError: one line with the file, the line and the fix.
    """
    file = RecordFile(path, form.encoding, form.delimiter)
    with contextlib.closing(sqlite3.connect("")) as index:
        index.execute("CREATE TABLE lines (row INTEGER PRIMARY KEY, prompt BLOB)")
        lines = counting(_lines(file, range(len(file)), form), f"reading {path}", len(file))
        prompts = (text_digest(content_of(line["record"])) for line in lines)
        index.executemany("INSERT INTO lines VALUES (?, ?)", enumerate(prompts))
        ordered = index.execute("SELECT min(row) OVER (PARTITION BY prompt) AS first, row FROM lines ORDER BY 1, 2")
        for _, same in groupby(counting(ordered, "selecting", len(file)), key=itemgetter(0)):
            yield list(_lines(file, [row for _, row in same], form))


def _lines(file: RecordFile, rows: Sequence[int], form: RecordForm) -> Iterator[Line]:
    for row, fields in zip(rows, file.read(rows), strict=True):
        try:
            record, response = read_response(dict(fields), form, default_reward=None)
        except ValueError as error:
            raise ConfigError(f"{file.place(row)}: {error}") from None
        yield {**response, **{key: fields[key] for key in _KEPT if fields.get(key) is not None}, "record": record}
