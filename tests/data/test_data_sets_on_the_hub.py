"""Data sets by their names, from a small hub on this machine."""

import json
import re

import pytest

from nemo_aligner.data.files import hub
from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.errors import ConfigError
from tests.support.hub_server import offline, serving

CONVERTED, MAIN = "refs/convert/parquet", "main"
# data set -> branch -> its files; each of them has one record, with its name
DATA_SETS = {
    "openai/maths": {
        CONVERTED: ["main/train/0000.parquet", "main/train/0001.parquet", "main/test/0000.parquet"],
        MAIN: ["README.md", "main/train-00000-of-00001.parquet"],
        "v1": ["main/train-00000-of-00001.parquet", "extra/train-00000-of-00001.parquet"],
    },
    "large/one": {CONVERTED: ["default/partial-train/0000.parquet"], MAIN: ["data/train.jsonl", "data/val.jsonl"]},
    "private/one": {MAIN: [".gitattributes", "questions.jsonl"]},
    "pictures/one": {MAIN: ["cat.png"]},
}


@pytest.fixture(autouse=True)
def fetched(tmp_path, monkeypatch):
    """The files that were fetched of the data sets above."""
    repositories = {
        f"datasets/{name}": {
            branch: {file: json.dumps({"text": file}).encode() for file in files} for branch, files in branches.items()
        }
        for name, branches in DATA_SETS.items()
    }
    monkeypatch.chdir(tmp_path)
    hub.fetch.cache_clear()
    with serving(repositories, tmp_path / "cache", monkeypatch) as fetched:
        yield fetched
    hub.fetch.cache_clear()


@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("openai/maths:main:train", ["main/train/0000.parquet", "main/train/0001.parquet"]),
        ("openai/maths:test", ["main/test/0000.parquet"]),
        ("openai/maths@v1:extra", ["extra/train-00000-of-00001.parquet"]),
        ("large/one:train", ["data/train.jsonl"]),  # of which the hub converts only the beginning
        ("large/one:default:validation", ["data/val.jsonl"]),
        ("private/one", ["questions.jsonl"]),
    ],
)
def test_a_split_is_fetched_once_and_is_there_without_the_hub(fetched, monkeypatch, name, files):
    assert [record["text"] for record in RecordFile(name)] == files
    assert set(fetched) == set(files)
    hub.fetch.cache_clear()
    with offline(monkeypatch):
        assert [record["text"] for record in RecordFile(name)] == files


@pytest.mark.parametrize(
    ("name", "message"),
    [
        (
            "openai/maths",
            "openai/maths is not a split of the dataset; give one of openai/maths:main:test, openai/maths:main:train",
        ),
        (
            "openai/maths:main:dev",
            "openai/maths:main:dev is not a split of the dataset; give one of openai/maths:main:test, ",
        ),
        ("openai/maths@v2", "openai/maths has no branch, tag or commit v2 on http://127.0.0.1"),
        ("nobody/nothing:train", "nobody/nothing is neither a local path nor a data set on http://127.0.0.1"),
        ("pictures/one", "pictures/one has no files on the hub that can be read"),
        ("data/train.jsonl", "data/train.jsonl: there is no such prompt file"),
    ],
)
def test_what_cannot_be_fetched_is_said_in_one_line(name, message):
    with pytest.raises(ConfigError, match=re.escape(message)) as error:
        RecordFile(name)
    assert "\n" not in str(error.value)
