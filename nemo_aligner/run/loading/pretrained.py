"""The model that a user names, as the `.nemo` archive that all else reads."""

import contextlib
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

from huggingface_hub.utils import WeakFileLock

from nemo_aligner.checkpoint.archive import check_archive
from nemo_aligner.checkpoint.hf_weights.adapter_files import is_adapter
from nemo_aligner.checkpoint.hf_weights.model_paths import is_archive, is_checkpoint, is_run
from nemo_aligner.common import migration
from nemo_aligner.common.log import log, note
from nemo_aligner.common.stored_files import read_record, workspace, write_record
from nemo_aligner.common.terminal import waiting
from nemo_aligner.convert.hub import check_given, has_weights, local_model, local_tokenizer
from nemo_aligner.convert.peft_base import base_of
from nemo_aligner.distributed.launch.launcher import is_first_process
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.loading.converting import Changes, stop_conversions
from nemo_aligner.run.loading.model_cache import (
    MAX_MODELS,
    cache_entry,
    convert_cached,
    exported_from,
    files_of,
    unquantized_size,
)
from nemo_aligner.run.loading.options import NO_OPTIONS, ModelOptions
from nemo_aligner.run.loading.origin import check_options, origin_in_words
from nemo_aligner.run.storage.run_folder import kept_for

KEEPS_ITS_MODEL = (
    "has changed since the run began; the run keeps what it began with, and another --run starts from the new one"
)
_OPTIONS = ".options.json"  # beside a run's archive, if it was made with any
_CONVERTED_AT_ONCE = 2
_MEMORY_OF_LOADED_MODEL = 3  # times the size of its bf16 files: the weights in float32, and a KV cache
_QUICKLY_CONVERTED = 2**31  # bytes; such a conversion overlaps with the imports, and fits any GPU


def locate(model: str | Path) -> Path:
    """Where a model is on this machine, once it is there; for a run's folder, the run's best or last checkpoint."""
    path = local_model(model)
    if not is_run(path):
        return path
    from nemo_aligner.run.loading.trained import model_of_run

    return model_of_run(path)


@contextlib.contextmanager
def as_archive(model: str | Path, options: ModelOptions = NO_OPTIONS, precision: str | None = "32") -> Iterator[Path]:
    """Yield the path of a `.nemo` archive for a local or Hub model of any supported format.

    An archive is used directly unless its chat template is replaced. Any other model is converted to a temporary
    archive, which is deleted when the context ends.

    `precision` is that of the converted weights; see `hf_to_nemo.convert`.

    Raises:
        ConfigError: one line, if there is no such model, or it cannot be converted.
    """
    path = locate(model)
    _say_origin(model, path, options)
    if is_archive(path) and options.chat_template is None:
        yield path
        return
    with tempfile.TemporaryDirectory() as folder:
        archive = Path(folder) / "model.nemo"
        with waiting(f"converting {model}"):
            _convert(path, archive, precision, options)
        yield archive


def archive_for_run(model: str | Path, run: Path, options: ModelOptions = NO_OPTIONS) -> Path:
    """As `as_archive`, but what it writes stays beside the run's folder, for when the run resumes.

    Of several processes that call this, one converts, and the others wait.
    """
    kept = _kept_archive(model, run)
    if _is_final(kept, model, run, options):
        if not _is_whole(kept):
            raise ConfigError(f"{kept}, the run's copy of {model}, is damaged; delete it to convert that model again")
        _warn_of_changes(kept, model, options)
        return kept
    path = locate(model)
    _say_origin(model, path, options)
    if is_archive(path):
        from nemo_aligner.models.nlp.gpt.lora_settings import check_whole_model

        check_whole_model(path)
        if options.chat_template is None:
            return path
    try:
        kept.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"{kept.parent} cannot be made ({error.strerror}); give the run another folder") from None
    with WeakFileLock(f"{kept}.lock"):
        if not _is_current(kept, model, path, options):
            kept.unlink(missing_ok=True)  # so that it never stands beside the record of other options
            _record_options(kept, options)
            with waiting(f"converting {model}"):
                _convert(path, kept, None, options)
    return kept


def needs_conversion(model: str, run: Path) -> bool:
    """Return whether a run has yet to write its own archive of the model that it starts from."""
    return not (_kept_archive(model, run).exists() or is_archive(local_model(model, needs_weights=False)))


def check_options_for_run(model: str, run: Path, options: ModelOptions) -> None:
    """As `check_options`, unless the run has converted its model with these."""
    if options != NO_OPTIONS and not _is_final(_kept_archive(model, run), model, run, options):
        check_options([model], options)


def check_model_for_run(model: str, run: Path) -> None:
    """As `check_given`, but a run that has its converted model no longer needs the original."""
    if not _kept_archive(model, run).exists():
        check_given(model)


def before_long_preparation(model: str | Path, run: Path, options: ModelOptions = NO_OPTIONS) -> Path | None:
    """The path of the model's config, if `preparing_for_run` would download the model or convert a large one."""
    if _kept_archive(model, run).exists():
        return None
    path = local_model(model, needs_weights=False)
    if _is_in_megatron_format(path):
        return None
    if (base := base_of(path, options.base_model, needs_weights=False)) is not None:
        model, path = base.name, base.path
    is_complete = Path(model).expanduser().exists() or has_weights(path)
    size = sum(file.stat().st_size for file in files_of(path))
    return None if is_complete and size < _QUICKLY_CONVERTED else path


@contextlib.contextmanager
def preparing_for_run(model: str | Path, run: Path, options: ModelOptions = NO_OPTIONS) -> Iterator[None]:
    """Download and convert a model as `converting_meanwhile` does, unless the run has its archive already."""
    kept = _kept_archive(model, run)
    is_ready = _is_final(kept, model, run, options) or _is_current(kept, model, local_model(model), options)
    with contextlib.nullcontext() if is_ready or not is_first_process() else converting_meanwhile(model, options):
        yield


@contextlib.contextmanager
def converting_meanwhile(model: str | Path, options: ModelOptions, precision: str | None = None) -> Iterator[None]:
    """Download a model, and then convert it into the model cache while the context runs.

    Imports neither torch nor NeMo. Raises ConfigError as `as_archive` does.
    """
    path = local_model(model)
    # With another chat template, the conversion needs the tokenizer first.
    if _is_in_megatron_format(path) or options.chat_template is not None:
        yield
        return
    with ThreadPoolExecutor(1) as thread:
        conversion = thread.submit(cache_entry, path, precision, _changes(path, options))
        yield
        with waiting(f"converting {model}"):
            conversion.result()


@contextlib.contextmanager
def converting_ahead(models: Mapping[str, ModelOptions], free_memory: int) -> Iterator[None]:
    """Convert the first few of these models into the model cache while the context runs, if they are on this machine.

    None is converted unless the conversions fit into `free_memory` bytes beside a loaded model. A failure is left to
    the code that then asks for the model.
    """
    paths = [local_model(model, needs_weights=False) for model, options in models.items() if options == NO_OPTIONS]
    paths = list(filter(_can_convert_ahead, paths))[:MAX_MODELS]
    sizes = [unquantized_size(files_of(path), path) for path in paths]
    fits = (_CONVERTED_AT_ONCE + _MEMORY_OF_LOADED_MODEL) * max(sizes, default=0) < free_memory
    with ThreadPoolExecutor(_CONVERTED_AT_ONCE) as threads:
        for path in paths if fits else ():
            threads.submit(cache_entry, path, None)
        try:
            yield
        finally:
            threads.shutdown(wait=False, cancel_futures=True)
            stop_conversions()  # after an interrupt or an error, nobody needs them


def has_kept_archive(model: str, run: Path) -> bool:
    """Return whether a run has its own converted copy of the model of that name."""
    return _kept_archive(model, run).exists()


def is_same_model(first: str, second: str, run: Path) -> bool:
    """Whether two names stand for one model in a run. Either may be the path of the run's converted copy."""
    paths = [{Path(model).resolve(), _kept_archive(model, run).resolve()} for model in (first, second)]
    return not paths[0].isdisjoint(paths[1])


def _is_in_megatron_format(path: Path) -> bool:
    return is_run(path) or is_checkpoint(path) or is_archive(path)


def _can_convert_ahead(path: Path) -> bool:
    """Return whether a model needs a conversion, and has all its weights at `path`."""
    if _is_in_megatron_format(path) or is_adapter(path):
        return False
    return has_weights(path) and exported_from(path) is None


def _kept_archive(model: str | Path, run: Path) -> Path:
    folder = kept_for(run)
    if (of_earlier_run := migration.converted_model(model, folder)) is not None:
        return of_earlier_run
    of_local = folder / f"{Path(model).resolve().relative_to('/')}.nemo"
    is_local = Path(model).exists() or Path(model).is_absolute() or of_local.exists()
    return of_local if is_local else folder / f"{model}.nemo"


def _is_final(kept: Path, model: str | Path, run: Path, options: ModelOptions) -> bool:
    """Whether the run keeps this archive, though its source may have other weights or another best model by now."""
    has_begun = any(run.glob("checkpoints/*/common.pt")) or (is_run(Path(model)) and is_run(run))
    is_of_hub = not Path(model).exists() and options == NO_OPTIONS == _options_of(kept)
    return kept.exists() and (has_begun or is_of_hub)


def _is_current(kept: Path, model: str | Path, path: Path, options: ModelOptions) -> bool:
    """Whether it is complete, has these options, and is newer than the model at `path` and all that it is made of."""
    sources = [path, *filter(None, [_base_path(path, options)])]
    if options.chat_template is not None:
        sources.append(local_tokenizer(options.chat_template))
    sources += [each for source in sources if source.is_dir() for each in source.iterdir()]
    if is_run(Path(model)):
        sources.append(path.parent)  # in which another may have become the best
    return kept.exists() and _options_of(kept) == options and not _has_changed(kept, sources) and _is_whole(kept)


def _has_changed(kept: Path, sources: Iterable[Path]) -> bool:
    """A copy may keep its mtime, but not its ctime."""
    return any(file.stat().st_ctime > kept.stat().st_mtime for file in sources)


def _base_path(path: Path, options: ModelOptions) -> Path | None:
    base = base_of(path, options.base_model)
    return None if base is None else base.path


def _changes(path: Path, options: ModelOptions, end_of_turn: int | None = None) -> Changes:
    base = _base_path(path, options)
    return Changes(base, end_of_turn, None if base is None else options.expert_lora_layout)


def _record_options(kept: Path, options: ModelOptions) -> None:
    if options == NO_OPTIONS:
        kept.with_suffix(_OPTIONS).unlink(missing_ok=True)
    else:
        write_record(kept.with_suffix(_OPTIONS), asdict(options))


def _options_of(kept: Path) -> ModelOptions:
    return ModelOptions(**read_record(kept.with_suffix(_OPTIONS)))


def _say_origin(model: str | Path, path: Path, options: ModelOptions) -> None:
    for line in origin_in_words(model, options, path):
        note(line)


def _warn_of_changes(kept: Path, model: str | Path, options: ModelOptions) -> None:
    """For a run that keeps its archive. An adapter or a template is easily changed between two starts."""
    if is_adapter(path := Path(model)) and _has_changed(kept, path.glob("adapter_*")):
        log.warning(f"{model} {KEEPS_ITS_MODEL}")
    if options.chat_template is not None and Path(options.chat_template).exists():
        from nemo_aligner.run.loading.chat_template import read_template, tokenizer_of_model

        if read_template(options.chat_template) != tokenizer_of_model(kept).chat_template:
            log.warning(f"the chat template {options.chat_template} {KEEPS_ITS_MODEL}")


def _is_whole(archive: Path) -> bool:
    try:
        check_archive(archive)
    except ConfigError:
        return False
    return True


def _convert(source: Path, archive: Path, precision: str | None, options: ModelOptions) -> None:
    if options.chat_template is None:
        _convert_weights(source, archive, precision, _changes(source, options))
        return
    from nemo_aligner.data.chat.end_of_turn import end_of_turn
    from nemo_aligner.run.loading.chat_template import starting_tokenizer, warn_of_new_end, write_with_template

    changes = _changes(source, options, end_of_turn(starting_tokenizer(source, options)))
    with workspace(archive, "template") as folder:
        plain = source if is_archive(source) else Path(folder, archive.name)
        if plain != source:
            _convert_weights(source, plain, precision, changes)
        if is_archive(source) or is_checkpoint(source):
            warn_of_new_end(plain, changes.end_of_turn)
        write_with_template(plain, archive, options.chat_template)


def _convert_weights(source: Path, archive: Path, precision: str | None, changes: Changes) -> None:
    if is_checkpoint(source):
        from nemo_aligner.run.loading.trained import convert_checkpoint

        convert_checkpoint(source, archive)
    else:
        for warning in convert_cached(source, archive, precision, changes):
            log.warning(warning)
