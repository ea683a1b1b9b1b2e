"""Jobs that a released version left unfinished end with that version's own results; see `jobs.py`."""

import json
import os
import sys
import tarfile
from pathlib import Path

import pytest

from tests.support.commands import command
from tests.support.launch import ForkedScript, environment
from tests.support.tiers import NEWEST_RELEASE, by_tier, slow_except

HERE = Path(__file__).parent
VERSIONS = sorted(path.parent.name for path in HERE.glob("*/jobs.tar.xz"))
RESULTS = {
    "generate": ["sft.jsonl", "sft.rollouts.jsonl"],
    "generate_episodes": ["episodes.jsonl"],
    "evaluate": ["evaluation/tiny.jsonl"],
    "score": ["responses.jsonl"],
    "train_episodes": ["episodes/rollouts/train_rank0.jsonl"],
}
JOBS = [f"{version} {job}" for version in VERSIONS for job in RESULTS]
QUICK = [f"{NEWEST_RELEASE} generate", f"{NEWEST_RELEASE} score"]
SLOW = [
    "09b351f generate", "09b351f evaluate", "09b351f train_episodes", "8518ac0 evaluate", "8518ac0 score",
    "0a56f50 generate_episodes", "7082314 generate", f"{NEWEST_RELEASE} evaluate", f"{NEWEST_RELEASE} train_episodes",
    "e0bc5b83 generate",
]  # fmt: skip


@pytest.fixture
def stored(case, tmp_path_factory):
    """The jobs of the release with which the test's parameter `case` begins."""
    version = case.split()[0]
    folder = tmp_path_factory.mktemp(version)
    with tarfile.open(HERE / version / "jobs.tar.xz") as archive:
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


@pytest.mark.parametrize("case", by_tier(JOBS, QUICK, SLOW))
def test_a_stopped_job_continues(stored, case):
    job = case.split()[1]
    folder, log = stored / "stopped", stored / f"{job}.log"
    arguments = json.loads((folder / "jobs.json").read_text())[job]
    words = [sys.executable, Path(sys.executable).with_name("megatron-rs"), *arguments]
    assert ForkedScript(words, folder, environment(), log).wait() == 0, log.read_text()[-3000:]
    assert any(sign in log.read_text() for sign in ("continues", "scored before", "resum")), log.read_text()
    for name in RESULTS[job]:
        for found, expected in zip(rows(folder / name), rows(stored / "finished" / name), strict=True):
            expected.pop("logprob", None)  # its last digits depend on the processor
            assert {key: found[key] for key in expected} == expected


@pytest.mark.parametrize("case", slow_except(VERSIONS, NEWEST_RELEASE))
def test_finished_outputs_are_read(stored, monkeypatch):
    monkeypatch.chdir(stored / "finished")
    rewards = [row["reward"] for row in rows(Path("evaluation/tiny.jsonl"))]
    assert f"{sum(rewards) / len(rewards):.3f}" in command("report", "evaluation")
    assert "validation prompts" in command("report", "episodes")
    command("generate", "sft.rollouts.jsonl", "--format", "sft", "--output", "again.jsonl")
    assert rows(Path("again.jsonl")) == rows(Path("sft.jsonl"))


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the sample has pickles of Python 3.11")
def test_a_run_from_python_continues(tmp_path):
    with tarfile.open(HERE / "e0bc5b83/python_run.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    log = tmp_path / "log"
    assert ForkedScript([sys.executable, "script.py"], tmp_path / "stopped", environment(), log).wait() == 0
    assert "continues  after step 3" in log.read_text()
    found, expected = (rows(tmp_path / each / "run/rollouts/train_rank0.jsonl") for each in ("stopped", "finished"))
    assert [(row["response"], row["reward"]) for row in found] == [(row["response"], row["reward"]) for row in expected]
