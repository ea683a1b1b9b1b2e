"""Writes rows as JSON Lines or Parquet, for `Outputs` to publish. New files are written in constant memory."""

import contextlib
import gzip
import hashlib
import json
import sqlite3
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from nemo_aligner.common.terminal import counting
from nemo_aligner.data.files.formats import PARQUET
from nemo_aligner.data.files.sources import file_and_sheet
from nemo_aligner.errors import ConfigError
from nemo_aligner.sampling.rollout_lines import as_json

_ROWS_PER_GROUP = 1024
_UNWRITTEN_FORMATS = (".csv", ".tsv", ".xlsx", ".arrow")

Update = tuple[Mapping, Collection[str], Mapping]  # a row, the keys to remove from it, and the fields to set


@contextlib.contextmanager
def writing(path: Path) -> Iterator[Callable[[Mapping], object]]:
    """Yield a function that writes a row to `path`: as Parquet or gzip by the suffix, otherwise as JSON Lines.

    The file is written only if there are rows.
    """
    is_table, num_rows = path.suffix == ".parquet", 0
    lines = path.with_name(f".lines-{path.name}") if is_table else path

    def write(row: Mapping) -> None:
        nonlocal num_rows
        num_rows += 1
        write_line(row)

    with _writing_lines(gzip.open if path.suffix == ".gz" else open, lines) as write_line:
        yield write
    if num_rows and is_table:
        _as_parquet(lines, path)
    if is_table or not num_rows:
        lines.unlink()


def check_name(output: Path) -> None:
    """Raise ConfigError if `output` has a table's suffix such as .csv, because the file would hold JSON Lines."""
    if output.name.lower().removesuffix(".gz").endswith((*_UNWRITTEN_FORMATS, ".xls", ".tab")):
        raise ConfigError(
            f"--output {output} would hold JSON Lines, which a spreadsheet cannot read; end the name in .jsonl or "
            ".parquet. For a CSV file, convert it with pandas.read_json(FILE, lines=True).to_csv(NEW_FILE)"
        )


def _as_parquet(source: Path, target: Path) -> None:
    """Convert the JSON Lines file `source` to the Parquet file `target`.

    A column whose values differ in structure gets Arrow's JSON type, which `datasets` decodes. A struct would give
    every tool call the arguments of all others, as nulls.
    """
    types: dict[str, pa.DataType] = {}
    for rows in _batches(source):
        for name in dict.fromkeys(name for row in rows for name in row):
            known, found = types.get(name, pa.null()), _exact_type([row.get(name) for row in rows])
            kinds = {known, found} - {pa.null()}
            types[name] = pa.json_() if len(kinds) > 1 else next(iter(kinds), pa.null())
    with pq.ParquetWriter(target, pa.schema(types)) as writer:
        for rows in _batches(source):
            writer.write_table(pa.table({name: _column(rows, name, kind) for name, kind in types.items()}))


def rewriter(source: Path, target: Path | None = None) -> Callable[[Path, Iterable[Update]], None]:
    """Return a function that writes the rows of `source`, with changed fields, to a new path.

    The function takes the path and one `Update` per row: the row, the keys to remove, and the fields to set.

    Args:
        target: a path whose name chooses the format, as in `writing`; None keeps the format of `source`.

    Raises:
        ConfigError: without a `target`, if the file is neither JSON Lines, optionally gzipped, nor Parquet.
    """
    source = Path(file_and_sheet(str(source))[0])
    with open(source, "rb") as file:
        magic = file.read(len(PARQUET))
    if magic == PARQUET and (target is None or target.suffix == ".parquet"):
        return partial(_write_parquet_columns, source)
    if target is not None:
        if target.suffix.lower() in _UNWRITTEN_FORMATS:
            raise ConfigError(f"--output {target}: that format is not written; end it in .jsonl or .parquet")
        check_name(target)
        return partial(_write_rows, writing)
    open_file: Callable = gzip.open if str(source).lower().endswith(".gz") else open
    try:
        with open_file(source, "rb") as file:
            head = file.read(1000).replace(b"\0", b"")  # UTF-16 has one beside each ASCII character
        is_table = not head.lstrip(b"\xef\xbb\xbf\xff\xfe \t\r\n").startswith(b"{")
    except (OSError, EOFError):
        is_table = False  # reading the records reports the damage
    if is_table:
        raise ConfigError(f"{source}: rewards can only be written into JSON Lines or Parquet; give --output NAME.jsonl")
    return partial(_write_rows, partial(_writing_lines, open_file))


@contextlib.contextmanager
def _writing_lines(open_file: Callable, path: Path) -> Iterator[Callable[[Mapping], object]]:
    with open_file(path, "wt", encoding="utf-8", errors="backslashreplace") as file:
        yield lambda row: file.write(as_json(row))


def _write_rows(open_rows: Callable, path: Path, updates: Iterable[Update]) -> None:
    with open_rows(path) as write:
        for row, removed, fields in counting(updates, f"writing {path.name}"):
            write({key: row[key] for key in row if key not in removed} | dict(fields))


def _write_parquet_columns(source: Path, path: Path, updates: Iterable[Update]) -> None:
    """Copy the Parquet file `source` to `path` with the updated columns replaced; the others keep their types."""
    rows, names = [], set[str]()
    for _, removed, fields in counting(updates, f"writing {path.name}"):
        rows.append(fields)
        names.update(removed, fields)
    table = pq.read_table(source)
    table = table.drop_columns([name for name in table.column_names if name in names])
    for name in dict.fromkeys(name for row in rows for name in row if name in names):
        table = table.append_column(name, _column(rows, name, _exact_type([row.get(name) for row in rows])))
    if dtypes := table.schema.pandas_metadata:  # pandas would cast the new columns to the old types
        dtypes["columns"] = [column for column in dtypes["columns"] if column["name"] not in names]
        table = table.replace_schema_metadata(table.schema.metadata | {b"pandas": json.dumps(dtypes)})
    pq.write_table(table, path)


def _batches(path: Path) -> Iterator[list[dict]]:
    with open(path, "rb") as file:
        lines = iter(counting(file, "converting to Parquet"))
        while rows := list(map(json.loads, islice(lines, _ROWS_PER_GROUP))):
            yield rows


def _exact_type(values: list) -> pa.DataType:
    try:
        array = pa.array(values)
    except (pa.ArrowException, OverflowError, UnicodeEncodeError):
        return pa.json_()
    is_exact = json.dumps(array.to_pylist(), sort_keys=True) == json.dumps(values, sort_keys=True)
    return array.type if is_exact and "struct<>" not in str(array.type) else pa.json_()  # Parquet has no empty struct


def _column(rows: Sequence[Mapping], name: str, kind: pa.DataType) -> pa.Array:
    values = [row.get(name) for row in rows]
    if kind == pa.json_():
        values = [None if value is None else json.dumps(value) for value in values]
    return pa.array(values, kind)


def text_digest(text: str) -> bytes:
    return hashlib.blake2b(text.encode(errors="backslashreplace"), digest_size=16).digest()


class Seen:
    """A set of texts in a temporary database, which spills to disk."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.execute("CREATE TABLE seen (digest BLOB PRIMARY KEY) WITHOUT ROWID")

    def add(self, text: str) -> bool:
        """Add a text to the set, and return whether it is new."""
        return self._database.execute("INSERT OR IGNORE INTO seen VALUES (?)", (text_digest(text),)).rowcount == 1

    def close(self) -> None:
        self._database.close()
