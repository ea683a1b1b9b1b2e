"""Records of files, whatever their format."""

import copy
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache, partial
from itertools import accumulate, groupby, tee

from nemo_aligner.common.migration import sampled_fingerprint
from nemo_aligner.common.terminal import counting
from nemo_aligner.data.files.formats import open_records
from nemo_aligner.data.files.sources import file_and_sheet, find_files
from nemo_aligner.data.files.versions import FileVersion, status
from nemo_aligner.errors import ConfigError

CHECKED_BYTES = 32 * 2**20


class RecordFile(Sequence):
    """The records of a file, or of several as one, by row number. Each is a dict of its own, with values as in JSON.

    JSON Lines are read from the disk on access; opening them takes about a second per GB and keeps 8 bytes for each
    line. Arrow files are mapped into memory. Of Parquet files, the columns that are read stay in memory, and of CSV and
    Excel files all of them. JSON arrays, compressed files and other encodings than UTF-8 are first copied to a
    temporary file. An instance can be pickled to loader workers.

    Args:
        source: path of a file, of a folder with files of one format, or of one that `save_to_disk` has written; or a
            pattern, such as `data/train-*.parquet`
        encoding: that of text files that are neither UTF-8 nor marked as UTF-16 or UTF-32
        delimiter: that of CSV files, if it is not plain to see

    Opening and access raise ConfigError, in one line with the file, the line and the fix, for what cannot be read;
    access also if the file has changed since it was opened.
    """

    def __init__(self, source: str, encoding: str | None = None, delimiter: str | None = None):
        self.source, self._names = str(source), None
        _, sheet = file_and_sheet(self.source)
        self._version = tuple((path, status(path)) for path in find_files(self.source)), encoding, delimiter, sheet
        self._files = _open_files(*self._version)
        self._ends = list(accumulate(len(records) for _, records in self._files))
        self._num_kept_before: tuple[int, ...] = ()  # for each row that `labelled` has left out
        if len(self) == 0:
            raise ConfigError(f"{self.source}: the prompt file holds no records")

    def __len__(self) -> int:
        return self._ends[-1] - len(self._num_kept_before)

    def __eq__(self, other: object) -> bool:
        """Whether it has the same rows and columns of the same files, which have not changed in between."""
        return isinstance(other, RecordFile) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)

    @property
    def _identity(self) -> tuple:
        return self._version, self._names, self._num_kept_before

    def __getitem__(self, row: int) -> dict:
        if not -len(self) <= row < len(self):
            raise IndexError(f"{self.source} has {len(self)} records, none with number {row}")
        return next(self.read([int(row) % len(self)]))

    def __iter__(self) -> Iterator[dict]:
        return self.read(range(len(self)))

    def read(self, rows: Iterable[int]) -> Iterator[dict]:
        """The records with these numbers, from 0 on. Faster than one after the other, as each file is opened once."""
        for number, of_file in groupby(map(self._row_in_source, rows), partial(bisect_right, self._ends)):
            version, records = self._files[number]
            version.check()
            start = self._ends[number] - len(records)
            own_rows, asked = tee(row - start for row in of_file)
            contents = records.read(asked, self._names)
            for row in own_rows:
                try:
                    record = next(contents)
                except ValueError as error:
                    raise ConfigError(f"{version.path}, {records.place(row)}: {error}") from None
                yield record

    def scan(self) -> Iterable[dict]:
        """All records, with their progress on the terminal."""
        return counting(self, f"reading {self.source}", len(self))

    @property
    def columns(self) -> tuple[str, ...]:
        """Their names, in the file's order; of JSON, the keys of the first records."""
        names = dict.fromkeys(name for _, records in self._files for name in records.columns)
        return tuple(name for name in names if self._names is None or name in self._names)

    @property
    def unreadable(self) -> dict[str, str]:
        """The columns that are left out because of a cell, each with that cell's place, its problem and the fix."""
        tables = ((version.path, getattr(records, "unreadable", {})) for version, records in self._files)
        return {name: f"{path}: {problem}" for path, problems in tables for name, problem in problems.items()}

    @property
    def fingerprint(self) -> list[list[int]]:
        """Size and checksum of each file, which tell a later process whether it has changed."""
        return [version.fingerprint for version, _ in self._files]

    @property
    def paths(self) -> list[str]:
        """The files, in the order of `fingerprint`."""
        return [version.path for version, _ in self._files]

    def fingerprint_like(self, stored: object) -> list[list[int]]:
        """Return the fingerprint in a form that equals a `stored` one, of any release, if the files are unchanged."""
        if stored in (None, self.fingerprint):
            return self.fingerprint
        sampled = sampled_fingerprint(self.paths)
        return sampled if stored == sampled else self.fingerprint

    def class_names(self, column: str) -> dict[str, tuple[str, ...]]:
        """Return the names of a ClassLabel column, by the path of each table that has them."""
        tables = ((version.path, records) for version, records in self._files if hasattr(records, "class_names"))
        return {path: names for path, table in tables if (names := table.class_names(column))}

    def unlabelled_rows(self, column: str) -> list[int]:
        """Return the rows of the whole source that have no label in a ClassLabel column."""
        tables = ((end - len(records), records) for end, (_, records) in zip(self._ends, self._files, strict=True))
        tables = ((start, table) for start, table in tables if hasattr(table, "unlabelled_rows"))
        return [start + row for start, table in tables for row in table.unlabelled_rows(column)]

    def labelled(self, column: str) -> "RecordFile":
        """Return the same source without its `unlabelled_rows`. The other rows are numbered anew, but keep `place`."""
        chosen = copy.copy(self)
        chosen._num_kept_before = tuple(row - count for count, row in enumerate(self.unlabelled_rows(column)))
        return chosen

    def _row_in_source(self, row: int) -> int:
        """Return the number that a row has if those which `labelled` has left out are counted too."""
        return row + bisect_right(self._num_kept_before, row)

    def file_row(self, row: int) -> int:
        """Return a row's number from 0 as a spreadsheet or pandas has it, with unlabelled and empty rows counted."""
        row = self._row_in_source(row)
        number = bisect_right(self._ends, row)
        _, records = self._files[number]
        is_table = hasattr(records, "num_empty_before")
        return row + (records.num_empty_before(row - self._ends[number] + len(records)) if is_table else 0)

    def only(self, names: Iterable[str]) -> "RecordFile":
        """The same rows with these columns alone, of those that there are; the others are not read."""
        chosen = copy.copy(self)
        chosen._names = frozenset(names)
        return chosen

    def place(self, row: int) -> str:
        """Where the user finds a record: "prompts.jsonl, line 7"."""
        row = self._row_in_source(row)
        number = bisect_right(self._ends, row)
        version, records = self._files[number]
        return f"{version.path}, {records.place(row - self._ends[number] + len(records))}"

    @property
    def is_small(self) -> bool:
        """Whether `sample` has all rows. What is read from such a file may be kept in memory."""
        return self.sample().step == 1

    def sample(self) -> range:
        """Rows that suffice to check the records: all of up to `CHECKED_BYTES`, about as much of larger files."""
        return range(0, len(self), 1 + sum(records.num_bytes for _, records in self._files) // CHECKED_BYTES)


@lru_cache(maxsize=16)  # a run opens each file several times
def _open_files(files: tuple, encoding: str | None, delimiter: str | None, sheet: str | None) -> list:
    """A `FileVersion` and the records of each file, given with its `status`."""
    opened = []
    for path, _ in files:
        try:
            opened.append((FileVersion(path, sheet), open_records(path, encoding, delimiter, sheet)))
        except ValueError as error:
            raise ConfigError(f"{path}{', ' if str(error).startswith('line ') else ': '}{error}") from None
        except OSError as error:
            raise ConfigError(f"{path} cannot be read ({error.strerror}); check its permissions") from None
    return opened
