"""Commands read a file a bounded number of times, whatever its size. Bytes are counted, as time is too noisy."""

import json
from itertools import product
from pathlib import Path

import pandas as pd
import psutil
import pytest
from typer.testing import CliRunner

from nemo_aligner.commands.main import app
from nemo_aligner.data.files.records import RecordFile
from tests.support.tiers import exhaustive, slow

REWARD = "def one(responses):\n    return [1.0] * len(responses)\n"
COMMANDS = {
    "score": ["score {file} --reward reward.py:one --output {file}"],
    "generate": ["generate {file} --min-reward 1 --output {name}_sft.jsonl"],
    "evaluate": ["evaluate {file} --prompts {file} --reward reward.py:one --output {name}", "report {name}"],
    "train": ["train {model} --prompts {file} --reward exact_match --max-steps 1000 --max-length 8 --dry-run"],
    "sft": ["train {model} --rollouts {file} --dry-run"],
}
CASES = [
    ("score", "jsonl"),
    *slow([("generate", "jsonl"), ("generate", "parquet"), ("train", "jsonl")]),
    *exhaustive([("score", "parquet"), ("generate", "csv"), ("evaluate", "jsonl"), ("sft", "jsonl")]),
    *exhaustive(product(["evaluate", "train", "sft"], ["csv", "parquet"])),
]
MAX_PASSES = 30  # a quadratic command needs about a thousand


def bytes_read(command, kind, num_rows, model):
    """By this process, and the size of the rows as JSON Lines."""
    name = f"rows{num_rows}"
    table = pd.DataFrame(
        {"text": f"fox {row}", "answer": "a", "response": f"{row} words " * 50, "reward": 1} for row in range(num_rows)
    )
    text = table.to_json(orient="records", lines=True)
    if kind == "jsonl":
        Path(f"{name}.jsonl").write_text(text)
    else:
        getattr(table, f"to_{kind}")(f"{name}.{kind}", index=False)
    before = psutil.Process().io_counters().read_chars
    for line in COMMANDS[command]:
        result = CliRunner().invoke(app, line.format(file=f"{name}.{kind}", name=name, model=model).split())
        assert result.exit_code == 0, result.output
    return psutil.Process().io_counters().read_chars - before, len(text)


@pytest.mark.parametrize(("command", "kind"), CASES)
def test_bytes_read_grow_linearly(command, kind, tiny_nemo, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("reward.py").write_text(REWARD)
    bytes_read(command, kind, 20, tiny_nemo)  # imports are read once
    (small, small_size), (large, large_size) = (bytes_read(command, kind, rows, tiny_nemo) for rows in (200, 2000))
    assert large - small <= MAX_PASSES * (large_size - small_size)


def test_line_numbers_count_blank_lines_without_reading_the_file(tmp_path):
    lines = ["", json.dumps({"a": 1}), " ", "\t", json.dumps({"a": 2}), f"  {json.dumps({'a': 3})}", "", "{}", ""]
    path = tmp_path / "rows.jsonl"
    path.write_text("\r\n".join(lines))
    file = RecordFile(str(path))
    path.unlink()
    assert [file.place(row) for row in range(len(file))] == [f"{path}, line {number}" for number in (2, 5, 6, 8)]
