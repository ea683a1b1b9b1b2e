"""Jobs that a released version left unfinished end with that version's own results; see `jobs.py`."""

import json
import os
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.commands import command
from tests.support.launch import ForkedScript, environment
from tests.support.tiers import NEWEST_RELEASE, slow_except

HERE = Path(__file__).parent
VERSIONS = sorted(path.parent.name for path in HERE.glob("*/jobs.tar.xz"))
RESULTS = {
    "generate": ["sft.jsonl", "sft.rollouts.jsonl"],
    "generate_episodes": ["episodes.jsonl"],
    "evaluate": ["evaluation/tiny.jsonl"],
    "score": ["responses.jsonl"],
    "train_episodes": ["episodes/rollouts/train_rank0.jsonl"],
}


@pytest.fixture(scope="module", params=slow_except(VERSIONS, NEWEST_RELEASE))
def stored(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    with tarfile.open(HERE / request.param / "jobs.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    model = (folder / "stopped/tiny.nemo").resolve()
    for path in (folder / "stopped").rglob("job.json"):  # a job identifies its model by path and modification time
        job = json.loads(path.read_text())
        seconds = job["model"].rpartition(" ")[2]
        path.write_text(json.dumps({**job, "model": f"{model}, modified at {seconds}"}))
        os.utime(model, (int(seconds), int(seconds)))
    return folder


def rows(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.parametrize("job", RESULTS)
def test_a_stopped_job_continues(stored, job):
    folder, log = stored / "stopped", stored / f"{job}.log"
    arguments = json.loads((folder / "jobs.json").read_text())[job]
    words = [sys.executable, Path(sys.executable).with_name("megatron-rs"), *arguments]
    assert ForkedScript(words, folder, environment(), log).wait() == 0, log.read_text()[-3000:]
    assert any(sign in log.read_text() for sign in ("continues", "scored before", "resum")), log.read_text()
    for name in RESULTS[job]:
        for found, expected in zip(rows(folder / name), rows(stored / "finished" / name), strict=True):
            expected.pop("logprob", None)  # its last digits depend on the processor
            assert {key: found[key] for key in expected} == expected


def test_finished_outputs_are_read(stored, monkeypatch):
    monkeypatch.chdir(stored / "finished")
    rewards = [row["reward"] for row in rows(Path("evaluation/tiny.jsonl"))]
    assert f"{sum(rewards) / len(rewards):.3f}" in command("report", "evaluation")
    assert "validation prompts" in command("report", "episodes")
    command("generate", "sft.rollouts.jsonl", "--format", "sft", "--output", "again.jsonl")
    assert rows(Path("again.jsonl")) == rows(Path("sft.jsonl"))
