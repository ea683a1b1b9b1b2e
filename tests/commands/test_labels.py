"""The label set in the commands: how it is found, shown, saved and used."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from omegaconf import OmegaConf

from tests.support.commands import cli, command, dry_run, in_a_process, invoke  # noqa: F401
from tests.support.files import read, write
from tests.support.tiny import save_tiny_llama

NAMES = ["negative", "positive"]
SPAM = [{"text": f"Message {n}:", "answer": "spam" if n % 4 == 0 else "not spam"} for n in range(1000)]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_tiny_llama(tmp_path_factory.mktemp("labels") / "model", num_hidden_layers=1)


def write_classes(path: str, column: str = "label", names=NAMES, **more) -> str:
    """A table of 40 rows with the metadata that `datasets` writes for a ClassLabel."""
    features = {column: {"names": names, "_type": "ClassLabel"}}
    columns = {"text": [f"Film {n}:" for n in range(40)], column: [n % 2 for n in range(40)]}
    table = pa.table(columns | {name: values * 20 for name, values in more.items()})
    table = table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})
    if path.endswith(".parquet"):
        pq.write_table(table, path)
    else:
        with pa.ipc.new_stream(path, table.schema) as stream:
            stream.write_table(table)
    return path


def test_the_recipe_and_its_overrides(model, dry_run):  # noqa: F811
    def chosen(*more):
        cfg, text = dry_run(*more)
        rs = cfg.model.rs
        return (rs.sft_steps, cfg.trainer.rs.max_steps, rs.num_rollout_samples, cfg.model.optim.lr), text

    write("spam.jsonl", SPAM)
    given = model, "--prompts", "spam.jsonl", "--reward", "label"
    values, text = chosen(*given)
    assert values == (40, 10, 15, 5e-5)
    assert "labels     2 in the column 'answer': 'not spam' (750), 'spam' (250)" in text
    Path("run.yaml").write_text(text)
    assert chosen("--config", "run.yaml")[0] == values
    assert chosen("--config", "run.yaml", "--sft-epochs", 0, "--lr", 1e-5)[0] == (0, 20, 15, 1e-5)
    assert chosen(*given, "--epochs", 1)[0][:2] == (29, -1)
    values, text = chosen("--config", "run.yaml", "--labels", "none")
    assert values[:2] == (0, 20) and "# labels" not in text


@pytest.mark.parametrize("path", ["films.parquet", "films.arrow"])
def test_sft_says_whether_it_learns_names_or_numbers(model, invoke, log_lines, path):  # noqa: F811
    def plan(*more):
        result = invoke("train", model, "--prompts", write_classes(path), "--sft-epochs", 1, "--dry-run", *more)
        assert result.exit_code == 0, result.output
        return result.output, result.stdout.split("#   > ")[1]

    text, target = plan("--reward", "label")
    assert "0 = 'negative' (20)" in text and "SFT trains on their names" in text and "negative" in target[:10]
    text, target = plan("--reward", "exact_match", "--columns", "{answer: label}")
    assert "0" in target[:2] and "SFT trains on the labels' numbers" in "".join([text, *log_lines])


@pytest.mark.parametrize(
    "labels, expected",
    [
        ("", [1, 0]),
        ("--labels 0=bad,1=good", [0, 0]),
        ("--labels positive,negative", [1, 0]),
        ("--labels none", [0, 0]),
    ],
)
def test_score_reads_class_names(cli, labels, expected):  # noqa: F811
    write_classes("films.parquet", response=["Negative.", "negative"])
    cli(f"score films.parquet --reward label {labels} --output scored.jsonl")
    assert [row["reward"] for row in read("scored.jsonl")] == expected * 20


def test_a_function_gets_the_numbers_of_the_column_that_it_reads(cli):  # noqa: F811
    Path("own.py").write_text("def number(responses, mood):\n    return mood\n")
    write_classes("films.parquet", "mood", response=NAMES)
    printed = cli("evaluate films.parquet --prompts films.parquet --reward own.py:number")
    assert "in the column 'mood': 0 = 'negative'" in printed
    assert ["'positive'", "0", "20", "0"] in [line.split() for line in printed.splitlines()]
    assert [row["reward"] for row in read("runs/evaluation/films.jsonl")] == [0, 1] * 20


def test_exact_match_explains_a_wrong_case(cli, log_lines):  # noqa: F811
    said = ["The answer is not spam."] * 7 + ["Not spam"]
    write("rows.jsonl", [{**row, "response": response} for row, response in zip(SPAM, said, strict=False)])
    printed = cli("score rows.jsonl --reward exact_match")
    assert [row["reward"] for row in read("rows.jsonl")] == [0, 1, 1, 1, 0, 1, 1, 0]
    assert "only in case" in "".join([printed, *log_lines])


@pytest.mark.parametrize(
    "words, error",
    [
        ("score spam.jsonl --reward label --labels spam,ham", "line 2: the reference 'not spam' is not in --labels"),
        ("evaluate spam.jsonl --prompts a.parquet --reward label --labels 0=positive,1=negative", "does not fit"),
        ("evaluate spam.jsonl --prompts a.parquet --reward label --labels good,bad", "0=negative,1=positive"),
        ("score spam.jsonl --reward label --labels spam", "two or more different labels"),
        ("evaluate spam.jsonl --prompts a.parquet --prompts b.parquet --reward label", "different class names"),
    ],
)
def test_mistakes(cli, words, error):  # noqa: F811
    write("spam.jsonl", [{**row, "response": "spam"} for row in SPAM[:8]])
    write_classes("a.parquet")
    write_classes("b.parquet", names=NAMES[::-1])
    assert error in cli(words, code=2)


def test_a_test_set_keeps_its_own_class_numbers(model, dry_run):  # noqa: F811
    Path("run.yaml").write_text(dry_run(model, "--prompts", write_classes("a.parquet"), "--reward", "label")[1])
    write_classes("b.parquet", names=NAMES[::-1], response=NAMES[::-1])
    write("c.jsonl", [{"text": "Film:", "label": 1, "response": "positive"}])
    for name in ("b.parquet", "c.jsonl"):
        command(
            *f"evaluate {name} --prompts {name} --config run.yaml --output {name[0]} --columns".split(),
            "{answer: label}",
        )
        assert {row["reward"] for row in read(f"{name[0]}/{name[0]}.jsonl")} == {1}


def test_a_split_without_labels_is_refused(cli):  # noqa: F811
    write_classes("test.parquet", label=[-1, -1], response=NAMES)
    printed = cli("score test.parquet --reward label", code=2)
    assert "row 1: the column 'label' is -1 (no label) in every row" in printed


def test_other_rewards_still_take_files_with_different_classes(cli):  # noqa: F811
    write_classes("a.parquet")
    write_classes("b.parquet", names=["ham", "spam"])
    write("said.jsonl", [{"text": "Film 0:", "response": "fine"}])
    cli("evaluate said.jsonl --prompts a.parquet --prompts b.parquet --reward mine.py:length")
    assert [row["reward"] for row in read("runs/evaluation/said.jsonl")] == [0.5]


def test_ten_models_fit_a_terminal(cli, monkeypatch):  # noqa: F811
    monkeypatch.setenv("COLUMNS", "100")
    write("spam.jsonl", SPAM[:40])
    for number in range(10):
        rows = [{**row, "response": row["answer"] if n > number else "spam"} for n, row in enumerate(SPAM[:40])]
        write(f"checkpoint_{number}.jsonl", rows)
    files = " ".join(f"checkpoint_{number}.jsonl" for number in range(10))
    lines = cli(f"evaluate {files} --prompts spam.jsonl --reward label").partition("standard errors")[2].splitlines()
    assert sum(line.split()[:2] == ["checkpoint_9", "0.825"] for line in lines) == 2  # its reward and its accuracy
    assert max(map(len, lines)) <= 100
    assert "checkpoint_9 is worse than checkpoint_0 on 7 of 40 prompts" in lines
    monkeypatch.setenv("COLUMNS", "1000")
    assert "\n finished " in cli("report runs/evaluation")  # scripts find a metric in a row of its own


def test_a_run_keeps_its_labels(model, cli):  # noqa: F811
    write("films.jsonl", [{"text": f"Film {n}:", "label": n % 2} for n in range(40)])
    words = ["train", model, "--prompts", "films.jsonl", "--reward", "label", "--max-length", "8"]
    words += ["model.rs.sft_steps=2", "trainer.rs.report=False"]
    printed = in_a_process(*words, "--labels", "bad,good", "--max-steps", "1")
    assert "balanced accuracy" in printed and "confusion table" not in printed
    assert {row["response"].strip() for row in read("runs/rs/rollouts/sft_rank0.jsonl")} == {"bad", "good"}
    printed = in_a_process(*words, "--max-steps", "2")
    assert "0 = 'bad' (20)" in printed and "changed settings" not in printed
    assert OmegaConf.load("runs/rs.yaml").model.data.label_set.labels == ["0=bad", "1=good"]
    write("said.jsonl", [{**row, "response": "good"} for row in read("films.jsonl")])
    assert "1 = 'good' (20)" in cli("evaluate said.jsonl --prompts films.jsonl --config runs/rs.yaml")
