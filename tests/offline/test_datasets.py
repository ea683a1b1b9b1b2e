"""Datasets from scored files, as `datasets` and our own reader see them."""

import datasets
import pytest

from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.offline.writing import writing
from tests.offline.conftest import read, write

SCORED = [
    ("a", "x", 0.1, True), ("b", "u", 0.0, True), ("a", "y", 0.9, True), ("a", " y\n", 1.0, True),
    ("a", "z", 1.0, False), ("a", "", 1.0, True), ("b", "v", None, True), ("a", "w", 0.95, True),
]  # fmt: skip


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", [("a", " y\n"), ("b", "u")]),
        ("--min-reward 0.5", [("a", " y\n")]),
        ("--keep 5 --min-reward 0.9", [("a", "y"), ("a", "w")]),
        ("--keep 1 --min-reward 0.1", [("a", "x")]),
        ("--format preference", [("a", " y\n", "x")]),
    ],
)
def test_selection_from_a_file(cli, flags, expected):
    write("scored.jsonl", [dict(zip(("prompt", "response", "reward", "finished"), row, strict=True)) for row in SCORED])
    said = cli("generate scored.jsonl --output out.jsonl", flags)
    assert [tuple(value for value in row.values() if isinstance(value, str)) for row in read("out.jsonl")] == expected
    assert ("reward of 0 or less" in said) == (flags == "")


def test_files_without_anything_to_keep(cli):
    write("new.jsonl", [{"prompt": "a", "response": "b", "reward": None}])
    assert "megatron-rs score" in cli("generate new.jsonl --output out.jsonl", code=2)
    assert "--temperature does not apply" in cli("generate new.jsonl --output out.jsonl --temperature 1", code=2)


def chat(**message):
    return {"messages": [{"role": "user", "content": "q"}, {"role": "assistant", "content": "a", **message}]}


def call(**arguments):
    return chat(tool_calls=[{"type": "function", "function": {"name": "f", "arguments": arguments}}])


@pytest.mark.parametrize("last", [[], [chat(reasoning_content="r")], [call(x=1), call(x="one", y=[]), call()]])
def test_parquet_is_read_back_exactly(tmp_path, last):
    rows, path = [chat()] * 1024 + last, tmp_path / "rows.parquet"
    with writing(path) as write_row:
        for row in rows:
            write_row(row)
    assert list(datasets.Dataset.from_parquet(str(path), cache_dir=str(tmp_path))) == rows
    assert len(RolloutFile(str(path), RecordForm())[0]["rollouts"]) == len(rows)
