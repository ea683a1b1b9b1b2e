"""Publishes what a run or job has made, and replaces nothing that it has not written itself.

An output is written in a hidden folder and then renamed into place. A record of checksums tells which files are the
run's own. Imports neither torch nor NeMo.
"""

import contextlib
import errno
import hashlib
import itertools
import os
import re
import shutil
from collections.abc import Collection, Iterator
from pathlib import Path

from nemo_aligner.common.stored_files import read_record, write_record
from nemo_aligner.convert.output_folder import (
    CARD,
    MODELFILE,
    SPARE_CARD,
    SPARE_MODELFILE,
    TAKEN,
    move_files,
    rename_folder,
)
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.storage.checksums import checksums, hashing

Checksums = dict[str, str]  # by the path of each file within an output; "." for an output that is a file
# The files of an export that users are meant to edit, each with the name that ours gets next to an edited one
_SPARE_NAMES = {CARD: SPARE_CARD, MODELFILE: SPARE_MODELFILE}
_EDITABLE = {*_SPARE_NAMES, *_SPARE_NAMES.values()}


class Outputs:
    """Tracks and publishes the outputs of one run or job. The caller holds the lock of the record's folder.

    Args:
        record: a JSON file, which need not exist yet; None for a command that cannot be resumed.
        overwritable: the files of a folder that a user may overwrite. They stay while our version of them is the same.

    Attributes:
        displaced: the actual path of each output whose requested path was taken, by the requested path.
        has_written: this command has published something.
    """

    def __init__(self, record: Path | None, overwritable: Collection[str] = ()):
        self._overwritable = set(overwritable)
        self._record, self.displaced, self.has_written = record, dict[Path, Path](), False
        stored = {} if record is None else read_record(record)
        self._claimed: list[str] = stored.get("claimed", [])
        # While an output is being replaced, each of its files may be the old or the new one.
        self._written: dict[str, list[Checksums]] = stored.get("written", {})
        self._sources: dict[str, str] = stored.get("sources", {})

    def claim(self, path: Path, flag: str = "--output") -> bool:
        """Reserve `path` as an output of this command, and return whether the output can be written there.

        No file changes; `save` stores the reservation.

        Returns:
            False if `path` has been taken since an earlier invocation reserved it. The output will go next to it.

        Raises:
            ConfigError: if something else is there, or nothing can be written there.
        """
        parent = next(each for each in path.absolute().parents if os.path.lexists(each))
        if not parent.is_dir() or not os.access(parent, os.W_OK | os.X_OK):
            reason = "Permission denied" if parent.is_dir() else "Not a directory"
            raise ConfigError(f"{path} cannot be made ({reason}); give another {flag}")
        is_available = self._is_available(path)
        if self._key(path) not in self._claimed:
            if not is_available:
                raise ConfigError(f"{path} exists; give another {flag}, or remove it")
            self._claimed.append(self._key(path))
        return is_available

    def adopt(self, path: Path) -> None:
        """Record the files that are now in the output at `path` as this command's, so that it may replace them."""
        self._written[self._key(path)] = [_checksums_of(path, _names_in(path))]

    def disown(self) -> None:
        """Forget the recorded outputs, so that a new run in another run's folder does not replace them."""
        self._claimed = [] if self._written else self._claimed
        self._written, self._sources = {}, {}

    def save(self) -> None:
        if self._record is not None:
            self._record.parent.mkdir(exist_ok=True)
            content = {"claimed": self._claimed, "written": self._written, "sources": self._sources}
            write_record(self._record, content)

    def holds(self, path: Path, source: str) -> bool:
        """Return whether `path` is a complete and unchanged output that was made from `source`.

        `source` identifies the output's input, such as a model's checksum. Edits of a model card or Modelfile are
        ignored.
        """
        if self._sources.get(self._key(path)) != source:
            return False
        (files,) = self._written[self._key(path)]
        if files.keys() & {MODELFILE, SPARE_MODELFILE} and not _exists(path / MODELFILE):
            return False
        files = {name: checksum for name, checksum in files.items() if name not in _EDITABLE}
        return _present(path, files) == files

    def with_source(self) -> Iterator[Path]:
        """Yield the path of each output that has a recorded source (such as a model's checksum) and a file left."""
        assert self._record is not None
        for key in self._sources:
            for separator in re.finditer(" of ", key):  # which a name can contain, too
                path = self._record.parent.resolve() / key[: separator.start()]
                if self._key(path) == key and any((path / name).is_file() for name in self._written[key][-1]):
                    yield path

    @contextlib.contextmanager
    def staging(self, path: Path) -> Iterator[Path]:
        """Yield a temporary path in a hidden folder, where an output is written before it is renamed to `path`.

        The temporary path has the same name as `path`. The caller renames it with `publish`.

        Whatever is left at the temporary path is removed on exit.
        """
        owner = str(self._record.resolve()) if self._record is not None else f"{os.uname().nodename} {os.getpid()}"
        # A folder may be a mount point or a link to another file system.
        parent = path if path.is_dir() and self._is_available(path) else path.parent
        folder = parent / f".partial-{hashlib.sha256(os.fsencode(owner + path.name)).hexdigest()[:12]}"
        shutil.rmtree(folder, ignore_errors=True)  # of an invocation that was killed
        created = [each for each in folder.parents if not _exists(each)]
        try:
            folder.mkdir(parents=True)
            yield folder / path.name
        finally:
            shutil.rmtree(folder, ignore_errors=True)
            with contextlib.suppress(OSError):  # they stay if something was published
                for each in created:
                    each.rmdir()

    def publish(self, staged: Path, path: Path, source: str | None = None) -> Path:
        """Move a staged file or folder to `path`, record its checksums, and return the path where it now is.

        An unchanged earlier output of the run is replaced. If anything else is at `path`, the output goes to NAME-2,
        NAME-3 and so on.

        Args:
            staged: from `staging`. If nothing was written there, an earlier version of the output is removed.
            source: identifies what the output was made from, such as a model's checksum.
        """
        if not staged.exists():
            self.withdraw(path)
            return path
        for usual, spare in _SPARE_NAMES.items():
            if (staged / usual).is_file() and (_exists(path / usual) or _exists(path / spare)):
                self._spare_users_file(staged, path, usual, spare)
        overwritten = self._keep_overwritten_files(staged, path)
        names = _names_in(staged)
        # Without a record, no later command will ask whether these files are unchanged.
        files = dict.fromkeys(names, "") if self._record is None else None
        with hashing([] if files else [staged / name for name in names]) as result:
            for name in names:
                with open(staged / name, "rb") as file:
                    os.fsync(file.fileno())
            files = files or dict(zip(names, result(), strict=True))
        place = next(place for place in _places(path, staged.is_dir()) if self._try_place(staged, place, files))
        self._written[self._key(place)], self.has_written = [files | overwritten], True
        if source is not None:
            self._sources[self._key(place)] = source
        self.save()
        if place != path:
            self.displaced[path] = place
        return place

    @contextlib.contextmanager
    def writing(self, path: Path) -> Iterator[Path]:
        """Yield a temporary path, and on exit move the output written there to `path`, unless the context raises.

        If `path` holds files that the run may not replace, the output goes to NAME-2, NAME-3 and so on.
        """
        with self.staging(path) as staged:
            yield staged
            self.publish(staged, path)

    def place_of(self, path: Path) -> Path:
        """Return the actual path of the output that was requested at `path`, which differs if `path` was taken."""
        return self.displaced.get(path, path)

    def withdraw(self, path: Path) -> None:
        """Remove the files of the output at `path` that are unchanged since the run wrote them."""
        for name in self._own_files(path):
            (path / name).unlink()

    def _spare_users_file(self, staged: Path, path: Path, usual: str, spare: str) -> None:
        """Keep a staged model card or Modelfile from overwriting a user's file of that name in the output at `path`.

        The staged file `usual` is renamed to `spare`, or is deleted if the user has files of both names.
        """
        own = self._own_files(path)
        is_blocked = any(_exists(path / name) for name in {*_names_in(staged)} - own - _EDITABLE)
        if self._is_available(path, own) and not is_blocked:
            name = next((name for name in (usual, spare) if name in own or not _exists(path / name)), None)
            (staged / usual).unlink() if name is None else (staged / usual).replace(staged / name)

    def _keep_overwritten_files(self, staged: Path, path: Path) -> Checksums:
        """Delete the staged files that a user has overwritten at `path`, and return the checksums of our version.

        Raises:
            ConfigError: if our version of one has changed since, so that the user's may belong to another model.
        """
        if not self._overwritable:
            return {}
        written = {
            name: checksum for files in self._written.get(self._key(path), []) for name, checksum in files.items()
        }
        present = _present(path, self._overwritable & written.keys())
        overwritten = {name: written[name] for name, checksum in present.items() if checksum != written[name]}
        if _present(staged, overwritten) != overwritten:
            names = ", ".join(sorted(overwritten))
            raise ConfigError(f"{path} has your own {names}, of another model; give another folder, or remove it")
        for name in overwritten:
            (staged / name).unlink()
        return overwritten

    def _try_place(self, staged: Path, place: Path, files: Checksums) -> bool:
        key = self._key(place)
        is_other_kind = place.exists() and place.is_dir() != staged.is_dir()
        own = self._own_files(place)
        if is_other_kind or not self._is_available(place, own) or any(_exists(place / x) for x in files.keys() - own):
            return False
        self._written[key] = [*self._written.get(key, []), files]
        self._sources.pop(key, None)
        self.save()
        try:
            _move(staged, place, own)
        except OSError as error:
            if error.errno not in TAKEN:
                raise
            return False
        return True

    def _is_available(self, path: Path, own: set[str] | None = None) -> bool:
        """Return whether `path` is free, is an empty folder, or holds an unchanged output of this run.

        An edited model card or Modelfile is no change. `own` names the unchanged files, if the caller knows them.
        """
        if not _exists(path) or (path.is_dir() and all(each.name.startswith(".partial-") for each in path.iterdir())):
            return True
        own = self._own_files(path) if own is None else own
        versions = self._written.get(self._key(path), [])
        others = {name for files in versions for name in files} - own - _EDITABLE - self._overwritable
        is_half_replaced = len(versions) > 1 and path.is_dir()
        return (bool(own) or is_half_replaced) and not any(_exists(path / name) for name in others)

    def _own_files(self, path: Path) -> set[str]:
        """Return the names of the files in the output at `path` that are unchanged since the run wrote them.

        A model card or Modelfile that the run wrote under a fallback name also counts if it now has the usual name.
        """
        versions = self._written.get(self._key(path), [])
        renamed = [
            {usual: files[spare]} for files in versions for usual, spare in _SPARE_NAMES.items() if spare in files
        ]
        present = _present(path, {name for files in versions + renamed for name in files})
        return {name for name, digest in present.items() if any(x.get(name) == digest for x in versions + renamed)}

    def _key(self, path: Path) -> str:
        """Return the key of the output at `path` in the JSON record of outputs.

        The key holds the relative paths from the record's folder to the output and back. With both paths, a project can
        be moved, but a copy of a run may replace none of the original's outputs. Without a record, the key is the
        absolute path.
        """
        if self._record is None:
            return str(path.absolute())
        own, parent = self._record.parent.resolve(), path.parent.resolve()
        return f"{os.path.relpath(parent / path.name, own)} of {os.path.relpath(own, parent)}"


def _names_in(path: Path) -> list[str]:
    files = filter(Path.is_file, path.rglob("*")) if path.is_dir() else [path]
    return [str(file.relative_to(path)) for file in files]


def _present(path: Path, names: Collection[str]) -> Checksums:
    """Return the checksums of the named files that exist in the output at `path`."""
    return _checksums_of(path, [name for name in names if (path / name).is_file()])


def _checksums_of(path: Path, names: list[str]) -> Checksums:
    return dict(zip(names, checksums([path / name for name in names]), strict=True))


def _exists(path: Path) -> bool:
    return os.path.lexists(path)  # a dangling link is someone's, too


def _places(path: Path, is_folder: bool) -> Iterator[Path]:
    plain = path.name.removesuffix(".gz")
    suffix = "" if is_folder else Path(plain).suffix + path.name[len(plain) :]
    yield path
    yield from (path.with_name(f"{path.name.removesuffix(suffix)}-{n}{suffix}") for n in itertools.count(2))


def _move(staged: Path, place: Path, own: set[str]) -> None:
    """Move a staged file or folder to `place`, replacing only the files named in `own`.

    A folder loses all of these files first, so it never mixes two models' shards.
    """
    if not staged.is_dir():
        staged.replace(place) if own else _move_to_free_name(staged, place)
    elif place.is_dir() or not rename_folder(staged, place):
        for name in own:
            (place / name).unlink()
        move_files(staged, place, _move_to_free_name)


def _move_to_free_name(file: Path, place: Path) -> None:
    """Hard-link `file` at `place`, or else move it there. Raises FileExistsError if `place` exists.

    Linking is preferred because, unlike renaming, it fails if the name exists.
    """
    try:
        place.hardlink_to(file)
    except OSError:  # perhaps the file system has no hard links
        if _exists(place):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(place)) from None
        shutil.move(file, place)
