"""Data sets on the Hugging Face hub, by their names."""

import functools
import glob
import os
import re
from pathlib import Path

from nemo_aligner.errors import ConfigError
from nemo_aligner.hub import fetching, transfer_errors

_NAME = re.compile(r"(?P<name>[\w.-]+/[\w.-]+)(@(?P<revision>[^:]+))?(:(?P<parts>[^:/]+(:[^:/]+)?))?")
_CONVERTED = "refs/convert/parquet"  # where the hub keeps each public data set as <configuration>/<split>/0000.parquet
_PARTIAL = "partial-"  # begins the split's name there, if only its first gigabytes were converted
_DATA = re.compile(r".*\.(parquet|jsonl|json|csv|tsv|arrow)(\.(gz|zst|bz2|xz))?")
_SPLIT = re.compile(r"(?<![a-z])(train|validation|valid|val|dev|test|eval)(?![a-z])", re.IGNORECASE)
_SPLITS = {"valid": "validation", "val": "validation", "dev": "validation", "eval": "validation"}

Tables = dict[tuple[str, str], list[str]]  # the files of each configuration and split


def is_name(source: str) -> bool:
    """Whether `source` may be a data set on the hub: `organization/name[@revision][:configuration][:split]`."""
    return _NAME.fullmatch(source) is not None and (":" in source or not _DATA.fullmatch(source))


def split_of(file: str) -> str | None:
    """What the name of a file says of it: train, validation, test or nothing."""
    found = _SPLIT.search(file)
    return found and _SPLITS.get(found[0].lower(), found[0].lower())


@functools.cache
def fetch(source: str) -> list[str]:
    """The files of a data set's split, from huggingface_hub's cache, where only what it lacks is fetched.

    Token, cache, offline mode and server are those of `huggingface_hub`, with its environment variables.

    Raises:
        ConfigError: one line, if there is no such data set, it cannot be fetched, or the name leaves several splits.
    """
    given = _NAME.fullmatch(source)
    name, revision, parts = given["name"], given["revision"], given["parts"]
    with fetching(name, revision, "data set"):
        return _fetch(name, revision, parts.split(":") if parts else [])


def _fetch(name: str, revision: str | None, parts: list[str]) -> list[str]:
    from huggingface_hub import errors

    splits: dict[str, None] = {}
    for place in [revision] if revision else [_CONVERTED, "main"]:
        try:
            files, is_here = _files(name, place)
        except (errors.RevisionNotFoundError, errors.LocalEntryNotFoundError):
            if place == _CONVERTED:  # which private data sets may lack
                continue
            raise
        tables = _tables(files, place)
        chosen = [key for key in tables if parts in ([], [key[0]], [key[1]], list(key))]
        if len(chosen) == 1 and chosen[0][1].startswith(_PARTIAL):
            continue
        if len(chosen) == 1:
            return _download(name, place, tables[chosen[0]], is_here)
        splits |= dict.fromkeys(":".join([name, *key]) for key in chosen or tables)
        if chosen:
            break
    if not splits:
        raise ConfigError(f"{name} has no files on the hub that can be read; download it, and convert it to JSON Lines")
    raise ConfigError(f"{':'.join([name, *parts])} is no split of the data set; give one of {', '.join(splits)}")


def _files(name: str, place: str) -> tuple[list[str], bool]:
    """Those of a branch, and whether these are only the ones in the cache, as the hub does not answer."""
    from huggingface_hub import HfApi, constants, errors, snapshot_download

    try:
        info = HfApi().dataset_info(name, revision=place, timeout=constants.HF_HUB_ETAG_TIMEOUT)
        return [file.rfilename for file in info.siblings], False
    except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError):
        raise
    except transfer_errors():
        folder = Path(
            snapshot_download(name, repo_type="dataset", revision=place, local_files_only=True, allow_patterns=[])
        )
        return [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()], True


def _tables(files: list[str], place: str) -> Tables:
    tables: Tables = {}
    for file in sorted(filter(_DATA.fullmatch, files)):
        folder, *others = file.split("/")
        if place == _CONVERTED and len(others) == 2:
            key = folder, others[0]
        else:
            has_configuration = others and folder != "data" and split_of(folder) is None
            key = folder if has_configuration else "default", split_of(file) or "train"
        tables.setdefault(key, []).append(file)
    return tables


def _download(name: str, place: str, files: list[str], is_here: bool) -> list[str]:
    """Fetch the first file last, so that a cache which has it has all."""
    from huggingface_hub import errors, snapshot_download

    if is_here and re.search(r"(?<!\d)0*[01](?!\d)|^\D*$", os.path.basename(files[0])) is None:
        raise errors.LocalEntryNotFoundError(files[0])
    folder = ""
    for part in filter(None, (files[1:], files[:1])):
        folder = snapshot_download(
            name,
            repo_type="dataset",
            revision=place,
            allow_patterns=list(map(glob.escape, part)),
            local_files_only=is_here,
        )
        place = os.path.basename(folder)  # the same commit, even if the branch has moved
    return [os.path.join(folder, file) for file in files]
