"""Reads the RECORD files, in which an installer lists the files of each package."""

import csv
import functools
from pathlib import Path

PACKAGE_FOLDERS = frozenset({"site-packages", "dist-packages"})


@functools.cache
def recorded_files(folder: Path) -> dict[Path, str]:
    """Return the checksum of each file that an installer has written to a folder, by its path relative to it.

    The checksum is empty if the installer has recorded none.
    """
    checksums: dict[Path, str] = {}
    for record in folder.glob("*.dist-info/RECORD"):
        with open(record, encoding="utf-8", errors="replace", newline="") as lines:
            checksums |= {Path(row[0]): "".join(row[1:2]) for row in csv.reader(lines) if row}
    return checksums
