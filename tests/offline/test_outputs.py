"""`generate`, `evaluate` and `score` replace only what they wrote; see also `test_ownership.py`."""

from pathlib import Path

import pandas as pd
import pytest

from tests.support.files import files, read, write
from tests.support.mock_endpoint import error, reply, seeded


@pytest.mark.parametrize(("source", "target"), [("r.csv", "o.jsonl"), ("r.jsonl", "new/o.parquet")])
def test_score_writes_a_new_file(cli, source, target):
    table = pd.DataFrame({"question": ["q", "r"], "response": ["a", "bb"]})
    table.to_csv("r.csv", index=False)
    write("r.jsonl", table.to_dict("records"))
    before = files()
    assert f"written    {target}" in cli("score", source, "--reward mine.py:length --output", target)
    found = pd.read_parquet(target) if "parquet" in target else pd.DataFrame(read(target))
    assert found.equals(table.assign(reward=[0.5, 1.0]))
    assert {path: x for path, x in files().items() if path not in (target, "new")} == before
    assert "exists" in cli("score", source, "--reward mine.py:length --output", target, code=2)


def test_a_refused_evaluation_leaves_the_unfinished_one_as_it_is(cli, server):
    server.answer = lambda request: error(400, "no") if request["messages"][0]["content"] == "q0" else reply("2")
    job = "evaluate", server.url, "--prompts chats.jsonl --reward mine.py:length --output out"
    cli(*job, "--reward-sees full")
    Path("out/partial/notes.md").write_text("mine")
    before = files()
    assert "different --seed" in cli(*job, "--seed 1", code=2) and files() == before
    (own,) = (path for path in Path("out").glob("*.jsonl") if "failed" not in path.name)
    assert "in the folder that this command writes" in cli("evaluate", own, *job[2:], code=2) and files() == before
    server.answer = seeded
    cli(*job)
    assert "reward_sees:\n- full" in Path("out/evaluation.yaml").read_text()
    assert [path.name for path in Path("out/partial").iterdir()] == ["notes.md"]
    assert sorted(path.suffix for path in Path("out").iterdir()) == ["", ".html", ".jsonl", ".yaml"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["report.html", "evaluation.yaml"])
def test_an_evaluation_replaces_no_file_that_has_appeared_in_its_folder(cli, server, name):
    server.answer = lambda request: (Path("out", name).write_text("mine"), seeded(request))[1]
    cli("evaluate", server.url, "--prompts chats.jsonl --reward mine.py:length --output out", code=3)
    assert Path("out", name).read_text() == "mine"


def test_a_failed_evaluation_removes_no_file_that_has_appeared_in_its_folder(cli, server):
    def answer(request):
        Path("out/notes.md").write_text("mine")
        return error(401, "no key")

    server.answer = answer
    cli("evaluate", server.url, "--prompts chats.jsonl --reward mine.py:length --output out", code=1)
    assert [path.name for path in Path("out").iterdir()] == ["notes.md"]
