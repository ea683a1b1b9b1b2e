"""Weights that are read inside their archive are those of the extracted archive, and are checked as strictly."""

import gzip
import os
import pickle
import shutil
import tarfile
from pathlib import Path

import pytest
import torch

from nemo_aligner.checkpoint.archive import opened
from nemo_aligner.checkpoint.in_place import opened_in_place
from nemo_aligner.checkpoint.stored_tensors import StoredTensors
from nemo_aligner.errors import ConfigError
from tests.support.archives import WEIGHTS, Evil, files_in, write_folder


def tensors_in(checkpoint) -> dict[str, list]:
    stored = StoredTensors(checkpoint.folder, checkpoint.config().num_layers, checkpoint.where)
    return {name: stored.read(name).tolist() for name in stored.names}


@pytest.fixture
def expected(tiny_nemo):
    with opened(tiny_nemo) as checkpoint:
        return tensors_in(checkpoint)


def are_links(checkpoint) -> set[bool]:
    return {file.is_symlink() for file in checkpoint.folder.rglob("*.distcp")}


def changed(archive: Path, folder: Path, change) -> Path:
    with opened(archive) as checkpoint:
        files = files_in(checkpoint.folder)
    change(files)
    with tarfile.open(folder / "changed.nemo", "w") as tar:
        tar.add(write_folder(folder / "files", files), arcname=".")
    return folder / "changed.nemo"


def test_tensors_are_not_copied_and_outlast_a_replacement_of_the_archive(tiny_nemo, expected, tmp_path):
    archive = Path(shutil.copy(tiny_nemo, tmp_path))
    with opened_in_place(archive) as checkpoint:
        (tmp_path / "other").write_bytes(bytes(archive.stat().st_size))
        (tmp_path / "other").replace(archive)
        assert are_links(checkpoint) == {True} and tensors_in(checkpoint) == expected
    assert not checkpoint.folder.exists() and archive.exists()


def test_a_compressed_archive_is_extracted(tiny_nemo, expected, tmp_path):
    (tmp_path / "small.nemo").write_bytes(gzip.compress(Path(tiny_nemo).read_bytes(), 1))
    with opened_in_place(tmp_path / "small.nemo") as checkpoint:
        assert are_links(checkpoint) == {False} and tensors_in(checkpoint) == expected


def test_an_archive_is_extracted_where_links_are_not_possible(tiny_nemo, expected, monkeypatch):
    def refuse(*arguments, **options):
        raise PermissionError

    monkeypatch.setattr(os, "symlink", refuse)
    with opened_in_place(tiny_nemo) as checkpoint:
        assert are_links(checkpoint) == {False} and tensors_in(checkpoint) == expected


def test_a_short_member_is_not_continued_in_the_next_one(tiny_nemo, tmp_path):
    def shorten(files):
        files[f"{WEIGHTS}/__0_0.distcp"] = files[f"{WEIGHTS}/__0_0.distcp"][:-8]

    archive = changed(tiny_nemo, tmp_path, shorten)
    with opened_in_place(archive) as checkpoint, pytest.raises(ConfigError, match=r"__0_0\.distcp is missing, damaged"):
        tensors_in(checkpoint)


def test_unsafe_metadata_does_not_run(tiny_nemo, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    archive = changed(tiny_nemo, tmp_path, lambda files: files.update({f"{WEIGHTS}/.metadata": pickle.dumps(Evil())}))
    with opened_in_place(archive) as checkpoint, pytest.raises(ConfigError, match=r"\.metadata is missing, damaged"):
        tensors_in(checkpoint)
    assert not (tmp_path / "ran").exists()


def test_a_part_that_is_too_small_is_refused(tiny_nemo, monkeypatch):
    with opened_in_place(tiny_nemo) as checkpoint:
        stored = StoredTensors(checkpoint.folder, checkpoint.config().num_layers, checkpoint.where)
        monkeypatch.setattr(torch, "load", lambda *arguments, **options: torch.zeros(1, 1))
        with pytest.raises(ConfigError, match="do not make up its shape"):
            stored.read("embedding.word_embeddings.weight")
