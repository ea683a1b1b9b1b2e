"""The files that somebody means by a path, a pattern, a folder, or the name of a data set on the Hugging Face hub."""

import glob
import json
import os
import re

from nemo_aligner.data.files import hub
from nemo_aligner.data.files.formats import EXCEL
from nemo_aligner.data.files.unpacking import COMPRESSIONS
from nemo_aligner.errors import ConfigError

_ENDINGS = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".tab", ".parquet", ".arrow")


def file_and_sheet(source: str) -> tuple[str, str | None]:
    """Split `BOOK.xlsx:SHEET` into the workbook and the sheet's name, which has no colon. Others have no sheet."""
    book, _, sheet = source.rpartition(":")
    return (book, sheet) if book.lower().endswith(EXCEL) and not os.path.exists(source) else (source, None)


def find_files(source: str) -> list[str]:
    """Their paths, in the order of their names, numbers in these by value."""
    source, _ = file_and_sheet(source)
    if os.path.isfile(source):
        return [source]
    if os.path.isdir(source):
        return _files_of_folder(source)
    if os.path.exists(source):
        raise ConfigError(f"{source}: a pipe or a device; give a file or a folder")
    if glob.has_magic(source):
        found = sorted(filter(os.path.isfile, glob.glob(source, recursive=True)), key=_by_number)
        if found:
            return found
    if hub.is_name(source):
        return hub.fetch(source)
    raise ConfigError(
        f"{source}: there is no such prompt file; correct the path (--prompts, or model.data.data_prefix)"
    )


def is_data_file(path: str) -> bool:
    """Whether it is a file that has records, by its name."""
    path, _ = file_and_sheet(path)
    return os.path.isfile(path) and (_is_data(path) or path.lower().endswith(EXCEL))


def _files_of_folder(folder: str) -> list[str]:
    names = [name for name in os.listdir(folder) if not name.startswith((".", "_"))]
    if "dataset_dict.json" in names:
        splits = ", ".join(sorted(name for name in names if os.path.isdir(os.path.join(folder, name))))
        raise ConfigError(f"{folder}: a dataset with the splits {splits}; name one, as in {folder}/train")
    if "state.json" in names:  # written by `save_to_disk`
        return _files_of_dataset(folder)
    files = sorted(filter(_is_data, names), key=_by_number)
    if not files:
        raise ConfigError(f"{folder}: the folder holds no file that ends with {', '.join(_ENDINGS)}")
    _check_are_one(folder, files)
    return [os.path.join(folder, name) for name in files]


def _check_are_one(folder: str, files: list[str]) -> None:
    """Refuse files that somebody keeps beside each other without meaning all of them."""
    splits = {hub.split_of(name): name for name in files}
    if {"validation", "test"} & splits.keys() and len(splits) > 1:
        raise ConfigError(
            f"{folder}: holds {' and '.join(splits.values())}, which look like different splits; name the files that "
            f"you mean, as in '{os.path.join(folder, '*train*')}'"
        )
    by_stem: dict[str, str] = {}
    for name in files:
        other = by_stem.setdefault(_stem(name), name)
        if other != name:
            raise ConfigError(f"{folder}: {other} and {name} may have the same records; name the file that you mean")


def _files_of_dataset(folder: str) -> list[str]:
    with open(os.path.join(folder, "state.json")) as file:
        state = json.load(file)
    if state.get("_indices_data_files"):
        raise ConfigError(f"{folder}: a selection of rows, saved by an old version of datasets; save it again")
    return [os.path.join(folder, item["filename"]) for item in state["_data_files"]]


def _is_data(name: str) -> bool:
    return _stem(name) != name


def _stem(name: str) -> str:
    """The name without the endings that tell its format, if they do."""
    stem, ending = os.path.splitext(name)
    if ending.lower() in COMPRESSIONS:
        return os.path.splitext(stem)[0] if _is_data(stem) else stem
    return stem if ending.lower() in _ENDINGS else name


def _by_number(name: str) -> list[tuple[int, str]]:
    """Sorts part-2 before part-10."""
    return [(int(piece), "") if piece.isdigit() else (-1, piece) for piece in re.split(r"(\d+)", name)]
