"""Finds the installed packages on `sys.path`, which sandboxed code may import, apart from the user's own files."""

import base64
import contextlib
import functools
import hashlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from nemo_aligner.rewards.pip_records import PACKAGE_FOLDERS, recorded_files


class Packages(NamedTuple):
    """The places from which sandboxed code imports.

    Attributes:
        folders: for its `sys.path`.
        link_folders: those of `folders` that hold only symbolic links to packages.
        linked: the targets of these links.
    """

    folders: list[str]
    link_folders: list[str]
    linked: list[str]


@contextlib.contextmanager
def installed_packages() -> Iterator[Packages]:
    """Yield the places of the packages that this process can import, in the order of `sys.path`.

    These are the site-packages folders. Any other folder, such as one from `pip install --target`, may also hold the
    user's files. It is replaced by a temporary folder with a symbolic link to each of its installed packages.
    """
    packages = Packages([], [], [])
    with contextlib.ExitStack() as stack:
        for entry in dict.fromkeys(map(os.path.abspath, sys.path)):
            if PACKAGE_FOLDERS.intersection(Path(entry).parts):
                packages.folders.append(entry)
            elif installed := _installed_paths(Path(entry)):
                links = stack.enter_context(tempfile.TemporaryDirectory(prefix="sandbox-"))
                for path in installed:
                    Path(links, path).parent.mkdir(parents=True, exist_ok=True)
                    Path(links, path).symlink_to(Path(entry, path))
                packages.folders.append(links)
                packages.link_folders.append(links)
                packages.linked.extend(str(Path(entry, path)) for path in installed)
        yield packages


@functools.cache  # a sandbox starts for each batch, and a large installation takes seconds to list
def _installed_paths(folder: Path) -> set[Path]:
    """Return the packages and files that an installer has written into a folder, as paths relative to it.

    A subfolder counts as a whole only if it holds no other file, because a user's folder can have the name of a
    package, such as `tests`. In such a shared folder, a file counts only if it has its recorded checksum.
    """
    checksums = recorded_files(folder)
    files = {file for file in checksums if not (file.is_absolute() or {"..", "__pycache__"}.intersection(file.parts))}
    packages = {file.parent for file in files if file.name in ("__init__.py", "RECORD")} - {Path()}
    present = {file for top in {each.parts[0] for each in packages} for file in _files_in(folder, top)}
    shared = {parent for file in present - files for parent in file.parents} - {Path()}
    whole, paths = packages - shared, set[Path]()
    for file in (file for file in files if (folder / file).exists()):
        if file.parent not in shared or checksums[file] in ("", _checksum(folder / file)):
            paths.add(next((each for each in reversed(file.parents) if each in whole), file))
    return paths


def _checksum(file: Path) -> str:
    """Return a file's checksum as a RECORD file has it."""
    return "sha256=" + base64.urlsafe_b64encode(hashlib.sha256(file.read_bytes()).digest()).decode().rstrip("=")


def _files_in(folder: Path, subfolder: str) -> Iterator[Path]:
    """Yield the files of a subfolder as paths relative to `folder`, without compiled modules."""
    for parent, _, names in os.walk(folder / subfolder):
        if not parent.endswith("__pycache__"):
            yield from (Path(parent, name).relative_to(folder) for name in names)
