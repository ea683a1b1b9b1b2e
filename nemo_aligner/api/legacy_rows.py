"""Recognizes the rows with which 0.13.0 began a run or a job. That release converted some objects differently."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pandas as pd

from nemo_aligner.data.files.json_values import as_in_json
from nemo_aligner.data.files.versions import FileVersion, fingerprint_of
from nemo_aligner.stored_files import read_record


class SavedData:
    """The data files on which the saved work of a run, a `generate` job or an `evaluate` job depends.

    Args:
        job: the run's folder, or the job's output.
        files: the data files that earlier calls have left. A run keeps its files; a job records only their checksums.
    """

    def __init__(self, job: Path, files: Iterable[Path]):
        self.fingerprints = [FileVersion(str(file)).fingerprint for file in files] if job.is_dir() else []
        for record in (job.parent / f"{job.name}.partial/job.json", *job.glob("partial/*/job.json")):
            for of_source in read_record(record).get("prompt file", []):  # a source can have several files
                self.fingerprints += of_source

    def has(self, content: bytes) -> bool:
        return fingerprint_of(content) in self.fingerprints


class LegacyRows:
    """Converts a program's rows as 0.13.0 did: any object without a JSON form becomes its `str()`, even a container.

    Attributes:
        rows: to be read in place of the given rows. A stream can be read only once, and may reuse one dict for all
            rows, so they are converted as they pass. A set stays a set, because a new job sorts its rows.
    """

    def __init__(self, rows: Iterable):
        self._passed = list[bytes]()
        self._unread = self._recording(rows)
        self.rows = rows if isinstance(rows, set | frozenset) else self._unread

    def json_lines(self) -> bytes:
        """Read any remaining rows, and return the content of the file that 0.13.0 wrote for all of them."""
        for _ in self._unread:
            pass
        return b"".join(self._passed)

    def _recording(self, rows: Iterable) -> Iterator:
        for row in rows:
            self._passed.append(_line(row))
            yield row


def _line(row: Any) -> bytes:
    """Return a row's line in the file; a blank one if 0.13.0 could not convert the row, and so wrote no file."""
    try:
        columns = row.items() if isinstance(row, dict | pd.Series) else [("prompt", row)]
        return json.dumps({str(key): _cell(value) for key, value in columns}).encode() + b"\n"
    except Exception:  # printing an object can raise anything
        return b"\n"


def _cell(value: Any) -> Any:
    return None if pd.api.types.is_scalar(value) and pd.isna(value) else as_in_json(value)
