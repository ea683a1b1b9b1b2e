"""Tables of Apache Arrow: Parquet files, Arrow files, and what others are made into."""

import json
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from operator import methodcaller

import numpy as np
import pyarrow as pa
import pyarrow.ipc
import pyarrow.parquet

from nemo_aligner.common.log import warn_once
from nemo_aligner.data.files.json_values import as_in_json
from nemo_aligner.data.files.nested_values import decoded, needs_decoding
from nemo_aligner.data.files.unpacking import Content


class TableRecords:
    """Records by row number. Of each block of the table, only those columns are read that somebody asks for.

    Columns of bytes, such as images, are left out, unless they are text.

    Args:
        numbers: int64 array, the lines of the user's file from which the rows were made, counted from 1.
        empty_rows: the lines of that file's rows that were skipped because all their cells are empty.
    """

    def __init__(
        self,
        blocks: "ParquetBlocks | ArrowBlocks | MemoryBlocks",
        numbers: np.ndarray | None = None,
        empty_rows: Sequence[int] = (),
    ):
        self._blocks, self._numbers, self._empty_rows = blocks, numbers, empty_rows
        with blocks.content.open() as file:
            self.num_bytes = file.seek(0, 2)
        self._ends = list(accumulate(blocks.lengths))
        self.unreadable: dict[str, str] = {}
        self._unlabelled: dict[str, list[int]] = {}
        has_bytes = [field.name for field in blocks.schema if not self._is_usable(field)]
        if has_bytes:
            warn_once(f"{blocks.content.path}: binary columns are skipped: {', '.join(has_bytes)}")
        self.columns = tuple(name for name in blocks.schema.names if name not in has_bytes)
        self._readers = {field.name: _reader(field.type) for field in blocks.schema}

    def leave_out(self, problems: dict[str, str]) -> None:
        """Stop reading the columns that have a problem, and keep the problems as `unreadable`."""
        self.unreadable = problems
        self.columns = tuple(name for name in self.columns if name not in problems)

    def _is_usable(self, field: pa.Field) -> bool:
        if not _any_type(field.type, _is_binary):
            return True
        if not _is_binary(field.type) or not len(self):
            return False
        try:  # some programs write text without saying that it is
            self._blocks.read(0, [field.name])[field.name].cast(pa.large_string())
        except pa.ArrowException:
            return False
        return True

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def read(self, rows: Iterable[int], names: frozenset[str] | None = None) -> Iterator[dict]:
        wanted = self.columns if names is None else [name for name in self.columns if name in names]
        for row in rows:
            block = bisect_right(self._ends, row)
            row_in_block = row - self._ends[block] + self._blocks.lengths[block]
            columns = self._blocks.read(block, wanted)
            yield {name: self._readers[name](columns[name][row_in_block]) for name in wanted}

    def class_names(self, column: str) -> tuple[str, ...]:
        """Return the names of a column that the `datasets` library has saved as a ClassLabel or a list of them."""
        try:
            feature = json.loads((self._blocks.schema.metadata or {})[b"huggingface"])["info"]["features"][column]
            feature = feature[0] if isinstance(feature, list) else feature.get("feature", feature)
            return tuple(map(str, feature["names"])) if feature["_type"] == "ClassLabel" else ()
        except (AttributeError, LookupError, TypeError, ValueError):
            return ()

    def unlabelled_rows(self, column: str) -> list[int]:
        """Return the rows that have -1 or null in a ClassLabel column; none for a column of another kind."""
        if column not in self._unlabelled:
            blocks = range(len(self._ends)) if column in self.columns and self.class_names(column) else ()
            values = (value for block in blocks for value in self._blocks.read(block, [column])[column].to_pylist())
            self._unlabelled[column] = [row for row, value in enumerate(values) if value in (-1, None, [-1])]
        return self._unlabelled[column]

    def num_empty_before(self, row: int) -> int:
        """Return how many empty rows of the user's file were skipped before this one."""
        return 0 if self._numbers is None else bisect_right(self._empty_rows, self._numbers[row])

    def line(self, row: int) -> int:
        """Return the line of the user's file from which a row was made, counted from 1."""
        return row + 1 if self._numbers is None else int(self._numbers[row])

    def place(self, row: int) -> str:
        return f"{'row' if self._numbers is None else 'line'} {self.line(row)}"


class ParquetBlocks:
    """The row groups of a Parquet file. Columns stay in memory once they are read."""

    def __init__(self, content: Content):
        self.content = content
        with content.open() as file, pyarrow.parquet.ParquetFile(file) as parquet:
            self._metadata, self.schema = parquet.metadata, parquet.schema_arrow
        self.lengths = [self._metadata.row_group(block).num_rows for block in range(self._metadata.num_row_groups)]
        self._columns: list[dict[str, pa.ChunkedArray]] = [{} for _ in self.lengths]

    def __getstate__(self) -> dict:
        return {"content": self.content}

    def __setstate__(self, state: dict) -> None:
        self.__init__(state["content"])

    def read(self, block: int, names: Sequence[str]) -> dict[str, pa.ChunkedArray]:
        columns = self._columns[block]
        missing = [name for name in names if name not in columns]
        if missing:
            with self.content.open() as file, pyarrow.parquet.ParquetFile(file, metadata=self._metadata) as parquet:
                table = parquet.read_row_group(block, columns=missing, use_threads=False)
            columns |= {name: table[name] for name in missing}
        return columns


class ArrowBlocks:
    """The batches of an Arrow file or stream, which is mapped into memory."""

    def __init__(self, content: Content):
        self.content = content
        source = pa.memory_map(content.readable_path)
        if content.head().startswith(b"ARROW1"):
            with pyarrow.ipc.open_file(source) as file:
                self._batches = [file.get_batch(number) for number in range(file.num_record_batches)]
                self.schema = file.schema
        else:
            with pyarrow.ipc.open_stream(source) as stream:
                self._batches, self.schema = list(stream), stream.schema
        self.lengths = [len(batch) for batch in self._batches]

    def __getstate__(self) -> dict:
        return {"content": self.content}

    def __setstate__(self, state: dict) -> None:
        self.__init__(state["content"])

    def read(self, block: int, names: Sequence[str]) -> pa.RecordBatch:
        return self._batches[block]


class MemoryBlocks:
    """Batches that were made of a file."""

    def __init__(self, content: Content, batches: Sequence[pa.RecordBatch]):
        self.content, self._batches = content, batches
        self.schema = batches[0].schema if batches else pa.schema([])
        self.lengths = [len(batch) for batch in batches]

    def read(self, block: int, names: Sequence[str]) -> pa.RecordBatch:
        return self._batches[block]


def _any_type(kind: pa.DataType, test) -> bool:
    """Whether a type, or one within it, passes."""
    return test(kind) or any(_any_type(kind.field(number).type, test) for number in range(kind.num_fields))


def _is_binary(kind: pa.DataType) -> bool:
    types = pa.types
    return types.is_binary(kind) or types.is_large_binary(kind) or types.is_fixed_size_binary(kind)


def _reader(kind: pa.DataType) -> Callable[[pa.Scalar], object]:
    """What makes a value as JSON would have it of one in a column of that type."""
    types = pa.types
    if types.is_string(kind) or types.is_large_string(kind) or types.is_integer(kind) or types.is_floating(kind):
        return methodcaller("as_py")
    if isinstance(kind, (pa.ListType, pa.LargeListType, pa.FixedSizeListType)) and types.is_floating(kind.value_type):
        return _numbers
    if _any_type(kind, needs_decoding):
        return lambda value: as_in_json(decoded(value.as_py(), kind))
    return _nested


def _nested(value: pa.Scalar):
    return as_in_json(value.as_py())


def _numbers(value: pa.Scalar) -> list[float | None] | None:
    """Those of an embedding, fast, as most are read for nobody."""
    if not value.is_valid or value.values.null_count:
        return value.as_py()
    return np.from_dlpack(value.values).tolist()
