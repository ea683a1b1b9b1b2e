"""Notices when a file is no longer the one that was opened."""

import os
import zlib
from typing import BinaryIO

from nemo_aligner.errors import ConfigError


class FileVersion:
    """The state of a file when this is made.

    Attributes:
        status: size in bytes, modification time in ns, inode
        checksum: the CRC-32 of the whole file
    """

    def __init__(self, path: str, sheet: str | None = None):
        self.path = path
        self._sheet = sheet or ""
        with open(path, "rb") as file:
            self.status, self.checksum = status(file.fileno()), _checksum(file)

    @property
    def fingerprint(self) -> list[int]:
        """Return the size and the checksum, which tell a later process whether the file or its sheet is another."""
        return [self.status[0], zlib.crc32(self._sheet.casefold().encode(), self.checksum)]

    def check(self) -> None:
        """Raises ConfigError if the file has changed. One that was touched, or replaced by an equal copy, has not."""
        if status(self.path) == self.status:
            return
        with open(self.path, "rb") as file:
            now = status(file.fileno())
            if now[0] != self.status[0] or _checksum(file) != self.checksum:
                raise ConfigError(
                    f"{self.path}: the prompt file has changed since this run opened it; start the run again, and "
                    "leave its files as they are"
                )
        self.status = now


def status(file: str | int) -> tuple[int, int, int]:
    """See `FileVersion.status`; of a path or descriptor."""
    found = os.stat(file)
    return found.st_size, found.st_mtime_ns, found.st_ino


def _checksum(file: BinaryIO) -> int:
    checksum = 0
    while block := file.read(2**20):
        checksum = zlib.crc32(block, checksum)
    return checksum
