"""The model that a user names, as the `.nemo` archive that all else reads."""

import contextlib
import tarfile
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from nemo_aligner import convert
from nemo_aligner.checkpoint.archive import CONFIG_FILE
from nemo_aligner.convert.hub import local_model
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.converting import convert_apart, kept_for
from nemo_aligner.terminal import waiting


def locate(model: str | Path) -> Path:
    """Where a model is on this machine, once it is there; for a run's folder, the run's best or last checkpoint."""
    path = local_model(model)
    if not is_run(path):
        return path
    from nemo_aligner.run.trained import model_of_run

    return model_of_run(path)


def is_run(path: Path) -> bool:
    """Whether it is the folder of a run that has begun to train, and not a model's with checkpoints beside it."""
    return (path / "checkpoints").is_dir() and not (path / "config.json").exists()


@contextlib.contextmanager
def as_archive(model: str | Path) -> Iterator[Path]:
    """Context manager: a model of any format, or on the hub, as an archive, which a conversion writes for so long.

    Raises:
        ConfigError: one line, if there is no such model, or it cannot be converted.
    """
    path = locate(model)
    if is_archive(path):
        yield path
        return
    with tempfile.TemporaryDirectory() as folder:
        archive = Path(folder) / "model.nemo"
        with waiting(f"converting {model}"):
            _convert(path, archive, "32")
        yield archive


def drop_weights(archive: Path) -> None:
    """Leave nothing but the config and the tokenizer in an archive."""
    smaller = archive.with_suffix(".smaller")
    with tarfile.open(archive) as source, tarfile.open(smaller, "w") as target:
        for member in source:
            if member.isreg() and "model_weights" not in member.name:
                target.addfile(member, source.extractfile(member))
    smaller.replace(archive)


def archive_for_run(model: str | Path, run: Path) -> Path:
    """As `as_archive`, but what it writes stays beside the run's folder, for when the run resumes.

    Of several processes that call this, one converts, and the others wait.
    """
    from huggingface_hub.utils import WeakFileLock

    kept = _kept_archive(model, run)
    # the hub may have another version by now, and a run another best model
    if kept.exists() and (not Path(model).exists() or (is_run(Path(model)) and is_run(run))):
        return kept
    path = locate(model)
    if is_archive(path):
        return path
    try:
        kept.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{kept.parent} cannot be made ({error.strerror}); give the run another folder") from None
    sources = [path] if path.is_file() else [path, *path.iterdir()]
    if is_run(Path(model)):
        sources.append(path.parent)  # in which another may have become the best
    changed_at = _changed_at(sources)
    with WeakFileLock(f"{kept}.lock"):
        if not _is_since(changed_at, kept) and not _linked_from_another_run(kept, run, changed_at):
            with waiting(f"converting {model}"):
                _convert(path, kept, None)
    return kept


def fetch_for_run(model: str | Path, run: Path) -> None:
    """Have all of `archive_for_run` done that needs the hub. Imports neither torch nor NeMo."""
    if not _kept_archive(model, run).exists():
        local_model(model)


def _kept_archive(model: str | Path, run: Path) -> Path:
    folder = kept_for(run)
    of_earlier_run = folder / f"{Path(model).stem}.nemo"  # version 0.1 gave this name; the run resumes with it
    if of_earlier_run.exists():
        return of_earlier_run
    name = Path(model).resolve().relative_to("/") if Path(model).exists() else model
    return folder / f"{name}.nemo"


def _linked_from_another_run(kept: Path, run: Path, changed_at: float) -> bool:
    """Share the archive of a run in the same folder, if this version of the converter wrote it."""
    since = max(changed_at, _changed_at(Path(convert.__file__).parent.glob("*.py")))
    for folder in run.parent.glob(kept_for(Path("*")).name):
        other = folder / kept.relative_to(kept_for(run))
        if _is_since(since, other):
            with contextlib.suppress(OSError):  # not all file systems have links
                kept.unlink(missing_ok=True)
                kept.hardlink_to(other)
                return True
    return False


def _changed_at(files: Iterable[Path]) -> float:
    """When the last one was written, moved or copied here: a copy may keep the time of its content."""
    return max(file.stat().st_ctime for file in files)


def _is_since(time: float, archive: Path) -> bool:
    return archive.exists() and archive.stat().st_mtime >= time


def is_archive(path: Path) -> bool:
    """Whether it is a `.nemo` archive, or the folder that one was extracted to, rather than of another format."""
    if path.is_dir():
        return (path / CONFIG_FILE).exists()
    return path.suffix == ".nemo" or tarfile.is_tarfile(path)


def _convert(source: Path, archive: Path, precision: str | None) -> None:
    if (source / "common.pt").exists():
        from nemo_aligner.run.trained import convert_checkpoint

        convert_checkpoint(source, archive)
    else:
        convert_apart(source, archive, precision)
