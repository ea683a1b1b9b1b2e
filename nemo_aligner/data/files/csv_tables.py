"""Tables in text: CSV, also with semicolons, tabs or bars. All cells stay the text that the user wrote."""

import re
from collections.abc import Iterator
from itertools import chain, islice

import numpy as np
import pyarrow as pa

from nemo_aligner.common.log import log, note_once
from nemo_aligner.common.terminal import counting
from nemo_aligner.data.files.csv_rows import Row, find_dialect, read_rows
from nemo_aligner.data.files.tables import MemoryBlocks, TableRecords
from nemo_aligner.data.files.unpacking import Content, decoded

_ROWS_PER_BATCH = 10_000
_MMLU_HEADER = ["question", "A", "B", "C", "D", "answer"]
_TOTALS = re.compile(r"(?:(?:grand )?totals?|sum|summe|gesamt|gesamtergebnis):?", re.IGNORECASE)
_AMOUNT = re.compile(r"[\W\d]+|=.*")


def read_csv(content: Content, delimiter: str | None) -> TableRecords:
    """The records of a table with a header, in memory; see `Dialect` for what may stand above."""
    decoded(content)  # raises if it is not UTF-8
    dialect = find_dialect(content, delimiter)
    empty_rows: list[int] = []
    return table_of(content, read_rows(content, dialect, empty_rows), dialect.num_above, empty_rows)


def table_of(content: Content, rows: Iterator[Row], num_above: int, empty_rows: list[int]) -> TableRecords:
    """Return the records below the header, which follows `num_above` rows.

    `empty_rows` has the lines that `rows` leaves out, by the time it is exhausted.
    """
    above = [cells for _, cells in islice(rows, num_above)]
    line, header = next(rows, (0, []))
    _check_is_no_fence((line, header))
    if any(not cells[0].lower().startswith("sep=") for cells in above):
        note_once(f"{content.path}: line {line} is the header; the lines above it are skipped")
    if _is_mmlu_row(header):
        note_once(f"{content.path}: no header; reading the columns as MMLU's: {', '.join(_MMLU_HEADER)}")
        rows, header = chain([(line, header)], rows), _MMLU_HEADER
    if len(header) > 1:
        rows = _without_totals(rows, content.path)
    rows, numbers, batches = iter(counting(rows, f"reading {content.path}")), [], []
    while part := list(islice(rows, _ROWS_PER_BATCH)):
        numbers += [number for number, _ in part]
        columns = zip(*(_fitted(row, len(header), line) for row in part), strict=True)
        batches.append([pa.array(column, pa.string()) for column in columns])
    named = _named_columns(header, batches)
    batches = [pa.record_batch([batch[column] for column in named.values()], names=list(named)) for batch in batches]
    empty_rows = [number for number in empty_rows if number > line]
    return TableRecords(MemoryBlocks(content, batches), np.asarray(numbers, np.int64), empty_rows)


def column_name(cell: str) -> str:
    """Return the name that a cell of the header gives its column."""
    return cell.replace("\u00a0", " ").strip()


def _is_mmlu_row(cells: list[str]) -> bool:
    """Whether a first row is a question with four choices and a letter, and not a header that ends with A to D."""
    is_header = any(cell.strip().lower() in ("question", "answer") for cell in cells[:2]) or cells[2:] == [*"ABCD"]
    return len(cells) == len(_MMLU_HEADER) and cells[-1] in [*"ABCD"] and not is_header


def _without_totals(rows: Iterator[Row], path: str) -> Iterator[Row]:
    """Skip a last row that has only a label such as "Total" and numbers, with a warning."""
    last = next(rows, None)
    if last is None:
        return
    for row in rows:
        yield last
        last = row
    label, *others = filter(None, map(str.strip, last[1]))
    if _TOTALS.fullmatch(label) and all(map(_AMOUNT.fullmatch, others)):
        log.warning(f"{path}, line {last[0]}: skipping the totals row {label!r}; if it is a record, move it up")
    else:
        yield last


def _fitted(row: Row, width: int, line_of_header: int) -> list[str]:
    """The cells of a row below a header of that width; spreadsheets write empty ones behind it."""
    line, cells = row
    if len(cells) < width or any(cells[width:]):
        _check_is_no_fence(row)
        raise ValueError(
            f"line {line}: {len(cells)} instead of the {width} cells that line {line_of_header} has; put quotes around "
            "a text with a delimiter or a line break in it, or set model.data.delimiter (--delimiter)"
        )
    return cells[:width]


def _check_is_no_fence(row: Row) -> None:
    """Raise ValueError if a row is a line of a Markdown code fence, as in a table that was copied from a chat."""
    line, cells = row
    if len(cells) == 1 and cells[0].startswith("```"):
        raise ValueError(f"line {line}: the table is in a code fence; remove the lines that begin with ```")


def _named_columns(header: list[str], batches: list[list[pa.Array]]) -> dict[str, int]:
    """The number of each column by its name. One without a name is left out if it is empty, or else numbered."""
    named: dict[str, int] = {}
    for column, name in enumerate(map(column_name, header)):
        is_empty = (not name or name in named) and not any(any(batch[column].to_pylist()) for batch in batches)
        if is_empty:
            continue
        if name in named:
            raise ValueError(f"two columns have the name {name!r}; rename one of them")
        named[name or f"column {column + 1}"] = column
    return named
