"""Has NeMo write a `.nemo` archive with one copy of the weights on the disk, and with none in the temporary folder.

NeMo 2.0.0 writes the weights beside the archive, moves them to the temporary folder, which may be on another and
smaller disk, and then copies them into the tar file. Removal: with a NeMo that writes them into the archive directly.
"""

import contextlib
import functools
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO

_NUM_PIECES, _LEAST_PIECE, _BUFFER = 64, 2**16, 2**22  # a file takes one piece more than its size while it is moved


@contextlib.contextmanager
def packing_in(folder: Path, model: Any) -> Iterator[None]:
    """Make `model.save_to` keep its temporary files in `folder`, and shrink them as they go into the archive."""
    from nemo.collections.nlp.parts import nlp_overrides
    from nemo.core.connectors import save_restore_connector

    connector = model._save_restore_connector
    connector._make_nemo_file_from_folder = _move_into_archive
    beside = SimpleNamespace(**vars(tempfile))
    beside.TemporaryDirectory = functools.partial(tempfile.TemporaryDirectory, dir=folder.absolute())
    nlp_overrides.tempfile = save_restore_connector.tempfile = beside
    try:
        yield
    finally:
        nlp_overrides.tempfile = save_restore_connector.tempfile = tempfile
        del connector._make_nemo_file_from_folder


def _move_into_archive(filename: str, source_dir: str) -> None:
    """Write the tar file that NeMo would write of this folder, and leave the folder's files empty."""
    with open(filename, "wb") as archive:
        for path in (Path(source_dir), *sorted(Path(source_dir).rglob("*"))):
            status, name = path.stat(), path.relative_to(source_dir)
            member = tarfile.TarInfo(f"./{name}" if name.parts else ".")
            member.mode, member.mtime = status.st_mode, int(status.st_mtime)
            member.type, member.size = (tarfile.DIRTYPE, 0) if path.is_dir() else (tarfile.REGTYPE, status.st_size)
            archive.write(member.tobuf())
            if member.size:
                _move_content(path, member.size, archive)
                archive.write(bytes(-member.size % tarfile.BLOCKSIZE))
        archive.write(bytes(2 * tarfile.BLOCKSIZE))
        archive.write(bytes(-archive.tell() % tarfile.RECORDSIZE))


def _move_content(path: Path, size: int, archive: BinaryIO) -> None:
    """Append a file's content to `archive`, last piece first, because a file can be shortened only at its end."""
    offset = archive.tell()
    path.chmod(0o600)  # a tokenizer's file keeps the mode of its original, which may be read-only
    with path.open("r+b") as source:
        for start in reversed(range(0, size, max(_LEAST_PIECE, size // _NUM_PIECES))):
            source.seek(start)
            archive.seek(offset + start)
            while content := source.read(_BUFFER):
                archive.write(content)
            source.truncate(start)
    archive.seek(offset + size)
