"""The files of `model.data`: opened, checked, counted and described without a tokenizer."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
from megatron.core.datasets.indexed_dataset import IndexedDataset
from omegaconf import DictConfig

from nemo_aligner.common.log import note_once
from nemo_aligner.data.nlp.held_out import is_among, split_files
from nemo_aligner.data.nlp.in_words import prompts_in_words, responses_in_words
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile, first_records
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.data.settings import DataSettings
from nemo_aligner.errors import ConfigError

SPLITS = ("train", "validation", "test")
_MOST_SHOWN = 5
JSON = ("json", "jsonl")  # names of `data_impl` for prompt files of any format


def check_prompt_files(data: DictConfig) -> dict[str, int]:
    """Check every file of `model.data` without a tokenizer, before a model is loaded.

    Returns the number of prompts by path. Errors as in `build_train_valid_test_datasets` of `builders`.
    """
    if isinstance(data.data_prefix, Mapping):
        check_split_names(data.data_prefix)
    paths = dict.fromkeys((path, impl) for files, impl in _file_lists(data) for _, path in _weights_and_paths(files))
    return {path: len(_open_rows(path, impl, data)) for path, impl in paths}


def paths_of(data: DictConfig, split: str) -> list[str]:
    """The files of "train" or "validation". If one list of files is split, all of them count as the former."""
    by_split = data.data_prefix if isinstance(data.data_prefix, Mapping) else {"train": data.data_prefix}
    return [path for _, path in _weights_and_paths(by_split[split])] if split in by_split else []


def data_in_words(data: DictConfig) -> list[str]:
    """What was understood of the first files to train on, a line for each; none for indexed data."""
    paths = paths_of(data, "train")
    noun, in_words = ("", responses_in_words) if data.data_impl == "rollouts" else ("prompts ", prompts_in_words)
    shown = [] if data.data_impl == "mmap" else paths[:_MOST_SHOWN]
    # The run shows an example of its first file by itself.
    lines = [noun + in_words(path, RecordForm.of(data), with_example=number > 0) for number, path in enumerate(shown)]
    return lines if len(paths) == 1 else [f"{path}: {line}" for path, line in zip(shown, lines, strict=True)]


def first_scored_records(data: DictConfig, count: int) -> Iterator[tuple[str, dict]]:
    """Up to `count` records of each file whose prompts may be rolled out, each with its place, for messages."""
    for path in scored_paths(data):
        is_indexed = data.data_impl == "mmap"
        yield from [(path, {"text": ""})] if is_indexed else first_records(path, count, RecordForm.of(data))


def prompts_to_render(data: DictConfig) -> Iterator[tuple[str, dict]]:
    """`PromptFile.to_render` of the same files."""
    for path in () if data.data_impl == "mmap" else scored_paths(data):
        yield from PromptFile(path, RecordForm.of(data)).to_render()


def scored_paths(data: DictConfig) -> list[str]:
    """Return the training and validation files whose prompts get sampled responses."""
    lists = [files for files, impl in _file_lists(data, without=("test",)) if impl != "rollouts"]
    return [*dict.fromkeys(path for files in lists for _, path in _weights_and_paths(files))]


def count_split_prompts(data: DictConfig) -> tuple[int, int]:
    """How many prompts are to be trained on, and held out for validation, without a tokenizer. Errors as above."""
    if isinstance(data.data_prefix, Mapping):
        trained, measured = (
            open_parts(data.data_prefix[name], impl_of(name, data, data.data_impl), data) for name in SPLITS[:2]
        )
        by_split = without_validation_prompts(trained, measured, data), measured
        return tuple(sum(len(part.documents) for part in parts) for parts in by_split)
    parts = open_parts(data.data_prefix, data.data_impl, data)
    splits = split_files([part.rows for part in parts], data, data.splits_string)
    return tuple(sum(len(split[i]) for split in splits) for i in (0, 1))


def impl_of(split: str, data: DictConfig, data_impl: str) -> str:
    """The `data_impl` of a key of `data_prefix`: whoever learns from responses may validate on prompts."""
    return (DataSettings.view(data).validation_impl if split_of(split) == "validation" else None) or data_impl


def _file_lists(data: DictConfig, without: Sequence[str] = ()) -> list[tuple[Sequence, str]]:
    if not isinstance(data.data_prefix, Mapping):
        return [(data.data_prefix, data.data_impl)]
    return [
        (files, impl_of(name, data, data.data_impl)) for name, files in data.data_prefix.items() if name not in without
    ]


@dataclass(frozen=True)
class Part:
    """A file of a blend, and the rows of it that are used. Without a weight, each of them comes once."""

    weight: float | None
    path: str
    rows: PromptFile | RolloutFile | IndexedDataset
    documents: np.ndarray


def open_parts(files, data_impl: str, data: DictConfig) -> list[Part]:
    parts = []
    for weight, path in _weights_and_paths(files):
        rows = _open_rows(path, data_impl, data)
        parts.append(Part(weight, path, rows, np.arange(len(rows))))
    return parts


def without_validation_prompts(trained: list[Part], measured: list[Part], data: DictConfig) -> list[Part]:
    """Return the `trained` parts, with `skip_validation_prompts` without the prompts that `measured` has.

    Raises:
        ConfigError: if that leaves nothing to train on.
    """
    if not DataSettings.view(data).skip_validation_prompts:
        return trained
    files = [part.rows for part in measured]
    parts = [replace(part, documents=part.documents[~is_among(part.rows, files)[part.documents]]) for part in trained]
    before, after = (sum(len(part.documents) for part in each) for each in (trained, parts))
    if after == 0:
        raise ConfigError(
            "all training prompts are validation prompts too; give other prompts as --validation, or leave it out. To "
            "score the model on what it is trained on, set model.data.skip_validation_prompts=False"
        )
    if after < before:
        note_once(f"skipped    {before - after:,} prompts that duplicate a validation prompt")
    return parts


def _weights_and_paths(files) -> list[tuple[float | None, str]]:
    """Without weights, each file counts as much as it has prompts."""
    if isinstance(files, str) or not isinstance(files, Sequence):
        raise ValueError(f"model.data.data_prefix: {files!r} must be a list of files, such as [prompts.jsonl]")
    has_weights = len(files) > 1 and any(str(part).replace(".", "", 1).isdecimal() for part in files)
    if files and not has_weights and all(isinstance(path, str) for path in files):
        return [(None, path) for path in files]
    try:
        weighted = [(float(weight), path) for weight, path in zip(files[::2], files[1::2], strict=True)]
    except (TypeError, ValueError):
        weighted = []
    if not weighted or not all(0 < weight < math.inf and isinstance(path, str) for weight, path in weighted):
        raise ValueError(
            f"model.data.data_prefix: {list(files)} must be [path, path, ...], or [weight, path, weight, path, ...] "
            "with weights above 0"
        )
    return weighted


def _open_rows(path: str, data_impl: str, data: DictConfig) -> PromptFile | RolloutFile | IndexedDataset:
    if data_impl in JSON:
        return PromptFile(path, RecordForm.of(data))
    if data_impl == "rollouts":
        return RolloutFile(path, RecordForm.of(data))
    if data_impl != "mmap":
        raise RuntimeError(f"model.data.data_impl={data_impl!r} must be json, jsonl, rollouts or mmap")
    if not IndexedDataset.exists(path):
        raise ValueError(f"{path}.bin or {path}.idx is missing; model.data.data_prefix takes their path without ending")
    return IndexedDataset(path)


def check_split_names(data_prefix: Mapping) -> None:
    for name in SPLITS:
        assert data_prefix.get(name), f"model.data.data_prefix.{name} must be a list with at least one file"
    for name in data_prefix:
        if split_of(name) not in SPLITS:
            raise NotImplementedError(
                f"model.data.data_prefix.{name} is not supported; the keys are train, test, validation and further "
                f"ones that begin with validation"
            )


def split_of(name: str) -> str:
    """The split that a key of `data_prefix` belongs to: there may be several validation sets."""
    return "validation" if name.startswith("validation") else name
