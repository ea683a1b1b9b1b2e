"""The cache of converted models, shared by all runs and commands of a user. Imports neither torch nor NeMo.

Callers get a hard link or a copy, so the cache can be deleted at any time.
"""

import contextlib
import hashlib
import json
import shutil
import time
from pathlib import Path

from huggingface_hub import constants
from huggingface_hub.utils import WeakFileLock

from nemo_aligner import convert
from nemo_aligner.checkpoint import hf_weights
from nemo_aligner.checkpoint.hf_weights.quantization import quantization_in
from nemo_aligner.common.disk import free_bytes
from nemo_aligner.common.stored_files import write_atomically
from nemo_aligner.package_info import __version__
from nemo_aligner.run.loading.converting import NO_CHANGES, Changes, convert_apart
from nemo_aligner.run.storage.checksums import checksums, version_of

MAX_MODELS = 4
# Float32 doubles the size of most published weights, and the rest is left for a run's copy and for its results.
_FREE_SPACE_PER_BYTE = 6
_ABANDONED_AFTER_S = 24 * 3600
_ARCHIVE, _WARNINGS, _CHECKSUMS, _EXPORTED_FROM = "model.nemo", "warnings.json", "checksums", "exported_from.json"


def convert_cached(source: Path, archive: Path, precision: str | None, changes: Changes = NO_CHANGES) -> list[str]:
    """Write the model `source` as a `.nemo` archive, and return the conversion's warnings.

    A model that is in the cache is linked or copied from there, and not converted again.
    """
    entry = cache_entry(source, precision, changes)
    if entry is None:
        return convert_apart(source, archive, precision, changes)
    partial = archive.with_name(f".partial-{archive.name}")
    partial.unlink(missing_ok=True)
    try:
        partial.hardlink_to(entry / _ARCHIVE)
    except OSError:  # another file system, or one without links
        shutil.copyfile(entry / _ARCHIVE, partial)
    partial.replace(archive)
    partial.unlink(missing_ok=True)  # renaming does nothing if both are links to one file
    return json.loads((entry / _WARNINGS).read_text())


def cache_entry(source: Path, precision: str | None, changes: Changes = NO_CHANGES) -> Path | None:
    """Return the folder in the model cache that holds `source` converted to a `.nemo` archive.

    If that entry is missing or damaged, the model is converted first, and the least recently used entries are evicted.

    Returns:
        None if the cache is full or read-only.

    Raises:
        ConfigError: if the model cannot be converted.
    """
    files = [file for model in filter(None, (source, changes.base)) for file in files_of(model)]
    entry = _entry(source, files, precision, changes)
    cache = entry.parent
    with contextlib.ExitStack() as stack:
        try:
            entry.mkdir(parents=True, exist_ok=True)
            entry.touch()  # its modification time is that of its last use
            stack.enter_context(WeakFileLock(entry / "lock"))
        except OSError:
            return None
        if _is_intact(entry):
            return entry
        for name in (_WARNINGS, _ARCHIVE):  # runs have links to the archive, so it is never written in place
            (entry / name).unlink(missing_ok=True)
        for leftover in filter(Path.is_dir, entry.iterdir()):  # of a conversion that was killed
            shutil.rmtree(leftover, ignore_errors=True)
        if free_bytes(cache) < _FREE_SPACE_PER_BYTE * unquantized_size(files, changes.base or source):
            return None
        warnings = convert_apart(source, entry / _ARCHIVE, precision, changes)
        write_atomically(entry / _WARNINGS, json.dumps(warnings))
        write_atomically(entry / _CHECKSUMS, _checksums(entry))
    _evict(cache)
    return entry


def remember_export(export: Path, archive: Path) -> None:
    """Record that the folder `export` holds the model of `archive`, unless the cache is full or read-only."""
    with contextlib.suppress(OSError):
        entry = _entry(export, files_of(export))
        entry.mkdir(parents=True, exist_ok=True)
        write_atomically(entry / _EXPORTED_FROM, json.dumps([str(archive.resolve()), version_of(archive)]))


def exported_from(model: Path) -> Path | None:
    """Return the archive that `remember_export` has recorded for a folder, if neither has changed since."""
    try:
        archive, version = json.loads((_entry(model, files_of(model)) / _EXPORTED_FROM).read_bytes())
        return Path(archive) if version_of(Path(archive)) == tuple(version) else None
    except OSError:
        return None


def _entry(source: Path, files: list[Path], precision: str | None = None, changes: Changes = NO_CHANGES) -> Path:
    name = f"{source.absolute().name[:40]}-{_key(files, precision, changes)}"
    return Path(constants.HF_ASSETS_CACHE, "megatron-rs", name)


def files_of(model: Path) -> list[Path]:
    """Return `model` alone if it is a file, or else the files directly in that folder, sorted."""
    return [model] if model.is_file() else sorted(filter(Path.is_file, model.iterdir()))


def unquantized_size(files: list[Path], model: Path) -> int:
    """Return an upper bound, in bytes, on the size of the model's files after dequantization."""
    return sum(file.stat().st_size for file in files) * (1 if quantization_in(model) is None else 4)


def _is_intact(entry: Path) -> bool:
    try:
        return (entry / _CHECKSUMS).read_bytes() == _checksums(entry).encode()
    except FileNotFoundError:
        return False


def _checksums(entry: Path) -> str:
    return " ".join(checksums([entry / _ARCHIVE, entry / _WARNINGS]))


def _key(files: list[Path], precision: str | None, changes: Changes) -> str:
    """Return a cache key that changes with the model's files, the conversion options and the converter's code.

    It uses each file's ctime, because a copy may keep a file's mtime but not its ctime.
    """
    states = [(str(file.absolute()), (found := file.stat()).st_size, found.st_ctime_ns) for file in files]
    options = (precision, changes.end_of_turn, changes.expert_lora_layout)
    digest = hashlib.sha256(repr((states, options, __version__)).encode(errors="backslashreplace"))
    for module in sorted(file for each in (convert, hf_weights) for file in Path(each.__path__[0]).glob("*.py")):
        digest.update(module.read_bytes())
    return digest.hexdigest()[:16]


def _evict(cache: Path) -> None:
    """Delete the least recently used entries of the model cache, so that at most `MAX_MODELS` complete ones remain.

    An incomplete entry is deleted only after a day, as its conversion may still be running.
    """
    with contextlib.suppress(FileNotFoundError):  # another process is evicting, too
        used_at = {entry: entry.stat().st_mtime for entry in cache.iterdir()}
        complete = sorted((entry for entry in used_at if (entry / _WARNINGS).exists()), key=used_at.__getitem__)
        abandoned = [entry for entry in used_at.keys() - complete if used_at[entry] < time.time() - _ABANDONED_AFTER_S]
        for entry in (*complete[:-MAX_MODELS], *abandoned):
            shutil.rmtree(entry, ignore_errors=True)
