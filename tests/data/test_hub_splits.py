"""Configs and splits of Hub datasets follow the Hub's documentation, and a partial download is never used."""

import json
from pathlib import Path

import pytest

from nemo_aligner.data.files import hub
from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.errors import ConfigError
from tests.support.hub_server import offline, serving

CARD = """---
configs:
- config_name: easy
  default: true
  data_files:
  - {split: train, path: problems.jsonl}
  - {split: test, path: holdout.jsonl}
- config_name: hard
  data_dir: extra
---"""
WITH_CARD = ["README.md", "problems.jsonl", "holdout.jsonl", "extra/train.jsonl", "extra/test.jsonl"]
SHARD = "data/{}-00000-of-00001.parquet".format
SHARDS = ["data/train-00000-of-00002.parquet", "data/train-00001-of-00002.parquet"]


@pytest.fixture(autouse=True)
def forget_downloads():
    hub.fetch.cache_clear()


def repository(files):
    contents = {file: CARD if file == "README.md" else json.dumps({"text": file}) for file in files}
    return {"datasets/some/set": {"main": {file: content.encode() for file, content in contents.items()}}}


def read(suffix):
    hub.fetch.cache_clear()
    return [record["text"] for record in RecordFile(f"some/set{suffix}")]


@pytest.mark.parametrize(
    ("suffix", "files", "expected"),
    [
        (":train", ["training.jsonl", "testing.jsonl"], ["training.jsonl"]),
        (":train", ["train.jsonl", "evaluation.jsonl"], ["train.jsonl"]),
        (":test", ["train.jsonl", "eval.jsonl"], ["eval.jsonl"]),
        (":train", WITH_CARD, ["problems.jsonl"]),
        (":hard:test", WITH_CARD, ["extra/test.jsonl"]),
        ("@main:train", [SHARD("train"), SHARD("heldout"), "dataset_infos.json"], [SHARD("train")]),
        ("@main:train_sft", [SHARD("train_sft"), SHARD("train_gen"), SHARD("test_sft")], [SHARD("train_sft")]),
        ("", ["a.jsonl", "b.jsonl", "notes.csv"], ["a.jsonl", "b.jsonl"]),
    ],
)
def test_a_split_has_its_own_files_only(tmp_path, monkeypatch, suffix, files, expected):
    with serving(repository(files), tmp_path, monkeypatch) as fetched:
        assert read(suffix) == expected
        assert set(fetched) - {"README.md"} == set(expected)
        with offline(monkeypatch):
            assert read(suffix) == expected


@pytest.mark.parametrize("missing", [0, 1])
def test_a_partial_cache_is_an_error_while_the_hub_refuses_requests(tmp_path, monkeypatch, missing):
    refusing = []
    with serving(repository(SHARDS), tmp_path, monkeypatch, refuse=lambda path: refusing):
        paths = hub.fetch("some/set:train")
        refusing.append(True)
        assert read(":train") == SHARDS
        Path(paths[missing]).unlink()
        with pytest.raises(ConfigError, match="some/set is only partly downloaded"):
            read(":train")
