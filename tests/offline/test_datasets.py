"""Datasets from scored files, as `datasets` and our own reader see them."""

from datetime import date
from pathlib import Path

import datasets
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.offline.writing import writing
from tests.support.files import read, write
from tests.support.mock_endpoint import reply

SCORED = [
    ("a", "x", 0.1, True), ("b", "u", 0.0, True), ("a", "y", 0.9, True), ("a", " y\n", 1.0, True),
    ("a", "z", 1.0, False), ("a", "", 1.0, True), ("b", "v", None, True), ("a", "w", 0.95, True),
]  # fmt: skip


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("", [("a", " y\n")]),
        ("--min-reward 0", [("a", " y\n"), ("b", "u")]),
        ("--min-reward 0.5", [("a", " y\n")]),
        ("--keep 5 --min-reward 0.9", [("a", "y"), ("a", "w")]),
        ("--keep 1 --min-reward 0.1", [("a", "x")]),
        ("--format preference", [("a", " y\n", "x")]),
    ],
)
def test_selection_from_a_file(cli, flags, expected):
    write("scored.jsonl", [dict(zip(("text", "response", "reward", "finished"), row, strict=True)) for row in SCORED])
    cli("generate scored.jsonl --output out.jsonl", flags)
    assert [tuple(value for value in row.values() if isinstance(value, str)) for row in read("out.jsonl")] == expected


@pytest.mark.parametrize(("flags", "expected"), [("", ["42"]), ("--min-reward 0", ["42", "41"])])
def test_among_rewards_of_0_and_1_a_failure_is_no_example(cli, flags, expected):
    write("r.jsonl", [{"text": "a", "response": "42", "reward": 1}, {"text": "b", "response": "41", "reward": 0}])
    cli("generate r.jsonl --output out.jsonl", flags)
    assert [row["completion"] for row in read("out.jsonl")] == expected


def test_a_threshold_of_pairs_is_said_to_hold_for_the_chosen_response(cli):
    write("scored.jsonl", [dict(zip(("text", "response", "reward", "finished"), row, strict=True)) for row in SCORED])
    said = cli("generate scored.jsonl --output out.jsonl --format preference --min-reward 0.5")
    assert "whose chosen response has a reward of 0.5 or more" in " ".join(said.split())


def test_lines_without_a_reward_are_not_examples(cli):
    write("mixed.jsonl", [{"prompt": "a", "response": "b"}, {"prompt": "c", "response": "d", "reward": 1}])
    assert "1 without a reward" in cli("generate mixed.jsonl --keep 1 --output out.jsonl")
    assert [row["messages"][-1]["content"] for row in read("out.jsonl")] == ["d"]


@pytest.mark.slow
def test_parquet_rollouts_can_be_scored_and_selected(cli, server):
    write("chats.jsonl", [{"question": f"q{n}", "answer": n, "note": [{"a": 1}, "b"][n % 2]} for n in range(6)])
    for name in ("out.jsonl", "out.parquet"):
        cli("generate", server.url, "--prompts chats.jsonl -n 4 --output", name)
        cli("score", name, "--reward mine.py:even --reward mine.py:length")
        cli("score", name, "--reward mine.py:even --output", name)
        cli("generate", name, f"--keep 2 --output {name}.sft.jsonl")
    assert read("out.parquet.sft.jsonl") == read("out.jsonl.sft.jsonl") != []
    assert list(datasets.Dataset.from_parquet("out.parquet", cache_dir="cache")) == read("out.jsonl")


def test_score_keeps_the_other_columns_of_a_parquet_file(cli):
    table = pa.table({"prompt": ["a"], "response": ["bc"], "day": [date(2026, 1, 2)], "image": [b"\xff\x00"]})
    pq.write_table(table, "own.parquet")
    cli("score own.parquet --reward mine.py:length --output own.parquet")
    assert pq.read_table("own.parquet").equals(table.append_column("reward", [[1.0]]))


@pytest.mark.parametrize("name", ["own.jsonl", "own.parquet"])
def test_score_keeps_the_users_columns(cli, name):
    own = {"prompt": [{"role": "user", "content": "a"}], "response": "4", "reward_model": {"ground_truth": "4"}}
    own |= {"reward_v1": 0.5, "details": "mine"}
    with writing(Path(name)) as write_row:
        write_row(own)
        write_row(own | {"details": None})
    Path("verl.py").write_text(
        "def f(responses, answer):\n    return [{'score': int(a) / 4, 'n': 1} for a in answer]\n"
    )
    for reward, added in [
        ("verl.py:f", {"reward": 1, "reward_details": {"n": 1}}),
        ("mine.py:length", {"reward": 0.5}),
    ]:
        cli("score", name, "--reward", reward, "--output", name)
        rows = read(name) if name == "own.jsonl" else pq.read_table(name).to_pylist()
        assert rows == [own | added, own | added | {"details": None}]


@pytest.mark.parametrize("name", ["own.jsonl", "own.jsonl.gz", "own.parquet"])
def test_score_keeps_a_private_file_private(cli, name):
    with writing(path := Path(name)) as write_row:
        write_row({"prompt": "a", "response": "b"})
    path.chmod(0o600)
    cli("score", name, "--reward", "mine.py:length")
    assert path.stat().st_mode & 0o777 == 0o600 and not list(Path().glob(f".*{name}"))


def test_the_standard_error_of_score_is_over_prompts(cli):
    write("own.jsonl", [{"prompt": "a", "response": "xx"}, {"prompt": "b", "response": "xxx"}] * 8)
    assert "16 responses: reward 0.500 ± 0.500" in cli("score own.jsonl --reward mine.py:length")


def test_pandas_reads_a_scored_parquet_file(cli):
    pd.DataFrame({"prompt": ["a"], "response": ["b"], "reward": [True]}).convert_dtypes().to_parquet("own.parquet")
    cli("score own.parquet --reward mine.py:length --output own.parquet")
    assert pd.read_parquet("own.parquet").reward.tolist() == [0.5]


def test_score_names_the_column_that_it_writes_and_the_line_of_an_error(cli):
    write("own.jsonl", [{"prompt": "a", "response": "2", "rm": 0, "answer": 3 * (row == 10)} for row in range(12)])
    assert "`rm` is unchanged" in cli("""score own.jsonl --reward mine.py:even --columns {"reward":"rm"}""")
    Path("broken").touch()
    said = cli("score own.jsonl --reward mine.py:even --output own.jsonl", code=1)
    assert "row 2 of 4" in said and "starting at own.jsonl, line 9" in said


@pytest.mark.parametrize("order", [1, -1])
def test_parquet_with_chats_and_raw_texts(tmp_path, order):
    with writing(path := tmp_path / "mixed.parquet") as write_row:
        for row in [chat(), {"prompt": "x", "completion": "1"}, {"prompt": "y", "completion": "2"}][::order]:
            write_row(row)
    records = list(RolloutFile(str(path), RecordForm()))[::order]
    assert [each.get("text") for each in records] == [None, "x", "y"]
    assert [each["rollouts"][0]["response"] for each in records] == ["a", "1", "2"]


def test_rollouts_keep_the_reasoning_of_an_endpoint(cli, server):
    server.answer = lambda request: reply("2", reasoning_content="1 + 1")
    cli("generate", server.url, "--prompts chats.jsonl --reward mine.py:even --keep 1 --output sft.jsonl")
    for name in ("sft.jsonl", "sft.rollouts.jsonl"):
        given = RolloutFile(str(Path(name).absolute()), RecordForm())[0]["rollouts"][0]
        assert (given["response"], given["reasoning_content"]) == ("2", "1 + 1")


@pytest.mark.parametrize("reward", [{}, {"reward": None}])
def test_files_without_anything_to_keep(cli, reward):
    write("new.jsonl", [{"prompt": "a", "response": "b", **reward}])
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
