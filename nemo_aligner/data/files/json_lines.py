"""JSON Lines: one object a line."""

import json
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import BinaryIO

import numpy as np

from nemo_aligner.data.files.unpacking import Content, not_utf8

BLOCK_BYTES = 4 * 2**20
LONGEST_RECORD = 64 * 2**20  # bytes
DEEPEST_RECORD = 100  # lists and objects within each other
_ROWS_WITH_NAMES = 100
_ONE_PER_LINE = "write one JSON object per line"
TOO_DEEP = f"JSON nested more than {DEEPEST_RECORD} levels deep; flatten it"


class JsonLines:
    """Records by row number; blank lines do not count.

    Opening finds the lines, in about a second per GB, and keeps 8 bytes for each.

    Args:
        unit: what a line of `content` is in the user's file, for messages.
    """

    def __init__(self, content: Content, unit: str = "line"):
        self._content, self._unit = content, unit
        with content.open() as file:
            self._offsets, self._rows_after_blanks = _line_offsets(file)
            self.num_bytes = file.seek(0, 2)
        lengths = np.diff(self._offsets, append=self.num_bytes)
        if len(lengths) and lengths.max() > LONGEST_RECORD:
            place = self.place(int(lengths.argmax()))
            raise ValueError(f"{place} is longer than {LONGEST_RECORD >> 20} MB, the limit for one record")

    def __len__(self) -> int:
        return len(self._offsets)

    @property
    def columns(self) -> tuple[str, ...]:
        """The keys of the first records, as far as these can be read."""
        names: dict[str, None] = {}
        with suppress(ValueError):  # which is raised again, with the line, when that record is read
            for record in self.read(range(min(len(self), _ROWS_WITH_NAMES))):
                names |= dict.fromkeys(record)
        return tuple(names)

    def read(self, rows: Iterable[int], names: frozenset[str] | None = None) -> Iterator[dict]:
        with self._content.open() as file:
            for row in rows:
                record = _read_line(file, self._offsets[row])
                yield record if names is None else {name: value for name, value in record.items() if name in names}

    def place(self, row: int) -> str:
        return f"{self._unit} {1 + row + bisect_right(self._rows_after_blanks, row)}"


def parse_object(line: bytes) -> dict:
    """The JSON object in a line. Raises ValueError with the problem and its fix."""
    try:
        text = line.decode("utf-8-sig").rstrip()  # "-sig": some editors write a byte order mark before the first line
    except UnicodeDecodeError as error:
        raise ValueError(not_utf8(error)) from None
    try:
        record = json.loads(text)
    except RecursionError:
        raise ValueError(TOO_DEEP) from None
    except json.JSONDecodeError as error:
        if text.lstrip()[:1] in ("{", "["):
            raise ValueError(f"not valid JSON ({error.msg}, column {error.colno}); {_ONE_PER_LINE}") from None
        raise ValueError(
            f"plain text or a table ({text:.20}), not JSON; {_ONE_PER_LINE}, or give a table a name that ends "
            "with .csv or .tsv"
        ) from None
    except ValueError as error:  # raised only for integers of thousands of digits
        raise ValueError(f"{error.args[0].split(';')[0]}; write the number as a string") from None
    if not isinstance(record, dict):
        raise ValueError(f"a {type(record).__name__}, not an object; {_ONE_PER_LINE}")
    if line.count(b"[") + line.count(b"{") > DEEPEST_RECORD:
        _check_depth(record)
    return record


def _check_depth(record: dict | list) -> None:
    """Python's own limit depends on who calls, so a record that can be read might not be written later."""
    level = [record]
    for _ in range(DEEPEST_RECORD):
        parents = [value.values() if isinstance(value, dict) else value for value in level]
        level = [child for parent in parents for child in parent if isinstance(child, (dict, list))]
        if not level:
            return
    raise ValueError(TOO_DEEP)


def _read_line(file: BinaryIO, offset: int) -> dict:
    file.seek(offset)
    return parse_object(file.readline())


def _line_offsets(file: BinaryIO) -> tuple[np.ndarray, list[int]]:
    """Byte offsets of the lines that are not blank, int64, and for each blank line the number of records before it."""
    offsets, may_be_blank = [np.empty(0, np.int64)], [np.empty(0, bool)]
    position, last_byte = 0, b"\n"
    while block := file.read(BLOCK_BYTES):
        values = np.frombuffer(last_byte + block, np.uint8)
        starts = np.flatnonzero(values[:-1] == ord("\n"))
        offsets.append(position + starts)
        may_be_blank.append(values[1:][starts] <= ord(" "))
        position, last_byte = position + len(block), block[-1:]
    offsets, is_blank = np.concatenate(offsets), np.concatenate(may_be_blank)
    for row in np.flatnonzero(is_blank):
        file.seek(offsets[row])
        is_blank[row] = file.readline().isspace()
    blanks = np.flatnonzero(is_blank)
    return offsets[~is_blank], (blanks - np.arange(len(blanks))).tolist()
