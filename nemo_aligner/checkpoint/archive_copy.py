"""Copies a `.nemo` archive with some of its members replaced."""

import io
import tarfile
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from nemo_aligner.common.stored_files import replacing


def copy_archive(source: Path, target: Path, replaced: Mapping[str, bytes]) -> None:
    """Write the archive or extracted folder `source` to `target`, with the `replaced` content by members' names.

    `target` is replaced once the copy is complete, and may be `source`.
    """
    with replacing(target) as partial, tarfile.open(partial, "w") as copy:
        for name, content in replaced.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            copy.addfile(member, io.BytesIO(content))
        _copy_others(source, copy, replaced)


def _copy_others(source: Path, copy: tarfile.TarFile, replaced: Mapping[str, bytes]) -> None:
    if source.is_dir():
        for path in (each for each in sorted(source.iterdir()) if each.name not in replaced):
            copy.add(path, path.name)
        return
    with tarfile.open(source) as archive:
        for member in archive:
            if str(PurePosixPath(member.name)) not in replaced:
                copy.addfile(member, archive.extractfile(member))
