"""The model that a user names, as the `.nemo` archive that all else reads."""

import contextlib
import tarfile
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from huggingface_hub.utils import WeakFileLock

from nemo_aligner.checkpoint.archive import CONFIG_FILE, check_archive
from nemo_aligner.convert.hub import check_given, has_weights, local_model
from nemo_aligner.errors import ConfigError
from nemo_aligner.launch.launcher import is_first_process
from nemo_aligner.loading.model_cache import cache_entry, convert_cached
from nemo_aligner.log import log
from nemo_aligner.storage.legacy_run_folder import converted_model
from nemo_aligner.storage.run_folder import kept_for
from nemo_aligner.terminal import waiting

_QUICKLY_CONVERTED = 2**31  # bytes; such a conversion overlaps with the imports, and fits any GPU


def locate(model: str | Path) -> Path:
    """Where a model is on this machine, once it is there; for a run's folder, the run's best or last checkpoint."""
    path = local_model(model)
    if not is_run(path):
        return path
    from nemo_aligner.loading.trained import model_of_run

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
    kept = _kept_archive(model, run)
    if _is_final(kept, model, run):
        if not _is_whole(kept):
            raise ConfigError(f"{kept}, the run's copy of {model}, is damaged; delete it to convert that model again")
        return kept
    path = locate(model)
    if is_archive(path):
        from nemo_aligner.models.nlp.gpt.lora_settings import check_whole_model

        check_whole_model(path)
        return path
    try:
        kept.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{kept.parent} cannot be made ({error.strerror}); give the run another folder") from None
    with WeakFileLock(f"{kept}.lock"):
        if not _is_current(kept, model, path):
            with waiting(f"converting {model}"):
                _convert(path, kept, None)
    return kept


def check_model_for_run(model: str, run: Path) -> None:
    """As `check_given`, but a run that has its converted model no longer needs the original."""
    if not _kept_archive(model, run).exists():
        check_given(model)


def before_long_preparation(model: str | Path, run: Path) -> Path | None:
    """The model's path with at least its config, if `preparing_for_run` would download it or convert a large one."""
    if _kept_archive(model, run).exists():
        return None
    path = local_model(model, needs_weights=False)
    if is_run(path) or is_checkpoint(path) or is_archive(path):
        return None
    is_complete = Path(model).expanduser().exists() or has_weights(path)
    size = sum(file.stat().st_size for file in ([path] if path.is_file() else path.iterdir()) if file.is_file())
    return None if is_complete and size < _QUICKLY_CONVERTED else path


@contextlib.contextmanager
def preparing_for_run(model: str | Path, run: Path) -> Iterator[None]:
    """Context manager: downloads the model, then converts it while the body runs, so that `archive_for_run` is quick.

    Imports neither torch nor NeMo. Raises ConfigError as `as_archive` does.
    """
    kept = _kept_archive(model, run)
    path = None if _is_final(kept, model, run) else local_model(model)
    is_foreign = path is not None and not (is_run(path) or is_checkpoint(path) or is_archive(path))
    if path is None or not is_foreign or _is_current(kept, model, path) or not is_first_process():
        yield
        return
    with ThreadPoolExecutor(1) as thread:
        conversion = thread.submit(cache_entry, path, None)
        yield
        with waiting(f"converting {model}"):
            conversion.result()


def is_same_model(first: str, second: str, run: Path) -> bool:
    """Whether two names stand for one model in a run. Either may be the path of the run's converted copy."""
    paths = [{Path(model).resolve(), _kept_archive(model, run).resolve()} for model in (first, second)]
    return not paths[0].isdisjoint(paths[1])


def _kept_archive(model: str | Path, run: Path) -> Path:
    folder = kept_for(run)
    if (of_earlier_run := converted_model(model, folder)) is not None:
        return of_earlier_run
    of_local = folder / f"{Path(model).resolve().relative_to('/')}.nemo"
    is_local = Path(model).exists() or Path(model).is_absolute() or of_local.exists()
    return of_local if is_local else folder / f"{model}.nemo"


def _is_final(kept: Path, model: str | Path, run: Path) -> bool:
    """Whether the run keeps this archive, though its source may have other weights or another best model by now."""
    has_begun = any(run.glob("checkpoints/*/common.pt")) or (is_run(Path(model)) and is_run(run))
    return kept.exists() and (has_begun or not Path(model).exists())


def _is_current(kept: Path, model: str | Path, path: Path) -> bool:
    """Whether it is complete, and newer than the model at `path`. A copy may keep its mtime, but not its ctime."""
    sources = [path] if path.is_file() else [path, *path.iterdir()]
    if is_run(Path(model)):
        sources.append(path.parent)  # in which another may have become the best
    return kept.exists() and kept.stat().st_mtime >= max(file.stat().st_ctime for file in sources) and _is_whole(kept)


def _is_whole(archive: Path) -> bool:
    try:
        check_archive(archive)
    except ConfigError:
        return False
    return True


def is_checkpoint(path: Path) -> bool:
    return (path / "common.pt").exists()


def is_archive(path: Path) -> bool:
    """Whether it is a `.nemo` archive, or the folder that one was extracted to, rather than of another format."""
    if path.is_dir():
        return (path / CONFIG_FILE).exists()
    return path.suffix == ".nemo" or tarfile.is_tarfile(path)


def _convert(source: Path, archive: Path, precision: str | None) -> None:
    if is_checkpoint(source):
        from nemo_aligner.loading.trained import convert_checkpoint

        convert_checkpoint(source, archive)
    else:
        for warning in convert_cached(source, archive, precision):
            log.warning(warning)
