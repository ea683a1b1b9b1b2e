"""The unfinished jobs of every format version continue with their responses, or hand them over; see `samples.py`."""

import json
import sys
from pathlib import Path

import pytest

from nemo_aligner.data.nlp import prompt_records
from nemo_aligner.offline.job_rules import JobRules
from nemo_aligner.sampling.failure import passing_threshold
from tests.stored.samples import NEWEST, unpack
from tests.support.commands import command
from tests.support.files import files, read, write
from tests.support.launch import environment, run_forked
from tests.support.tiers import slow_except

WORK = {"generate": "sft.jsonl.partial", "evaluate": "evaluation/partial/tiny"}
RESULTS = {"generate": "sft.rollouts.jsonl", "evaluate": "evaluation/tiny.jsonl"}


@pytest.fixture
def repeat(tmp_path, monkeypatch, case):
    """Repeats the command of the `case`, such as "0.4.0 score", in its sample; returns its output."""
    version, job = case.split()
    monkeypatch.chdir(unpack(version, tmp_path) / "jobs")

    def run(code=0):
        arguments = json.loads(Path("jobs.json").read_text())[job]
        done = run_forked([sys.executable, Path(sys.executable).with_name("megatron-rs"), *arguments], environment())
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


def saved_in(work):
    """Return the text of each response in a work folder, and each reward, by prompt and number."""
    events = read(Path(work, "000000.jsonl"))
    lines = [event["response"] for event in events if "response" in event]
    rewards = {(prompt, number): x["reward"] for event in events for prompt, number, x in event.get("rewards", ())}
    return {(line["prompt_index"], line["number"]): line["response"] for line in lines}, rewards


def assert_has(path, responses, rewards):
    rows, prompts = {(row["prompt_index"], row["number"]): row for row in read(path)}, read("prompts.jsonl")
    assert rewards and {key: rows[key]["reward"] for key in rewards} == rewards
    assert {key: rows[key]["response"] for key in responses} == responses
    assert all(row["record"]["messages"][0]["content"] == prompts[key[0]]["question"] for key, row in rows.items())


@pytest.mark.parametrize(
    "case",
    slow_except(
        [
            "0.7.0 generate",
            *(f"{version} {job}" for version in ("0.14.0", "0.15.0", NEWEST) for job in ("generate", "evaluate")),
        ],
        f"{NEWEST} generate",
    ),
)
def test_a_job_continues(repeat, case):
    job = case.split()[1]
    saved, output = saved_in(WORK[job]), repeat()
    assert "continues" in output and "discarded" not in output
    assert_has(RESULTS[job], *saved)


@pytest.mark.parametrize("case", ["0.4.0 generate", "0.4.0 evaluate", "0.6.0 generate"])
def test_a_job_that_read_its_rows_otherwise_hands_over_its_responses(repeat, case):
    work, before = WORK[case.split()[1]], files()
    responses, rewards = saved_in(work)
    path = Path(work, f"responses_{len(responses)}.jsonl")
    assert f"read its rows by other rules. Its responses are now in {path}" in repeat(code=1)
    assert_has(path, responses, rewards)
    assert files() == {**before, str(path): path.read_bytes()}
    said = command("score", str(path), "--reward", "rewards.py:length", "--output", str(path))
    assert f"{len(responses)} responses" in said
    scored = files()
    repeat(code=1)
    assert files() == scored


@pytest.mark.parametrize("case", ["0.6.0 generate"])
def test_responses_are_not_joined_to_the_rows_of_another_file(repeat):
    write("prompts.jsonl", read("prompts.jsonl")[::-1])
    assert "different prompt file" in repeat(code=2) and not list(Path().rglob("responses_*"))


@pytest.mark.parametrize("case", ["0.7.0 generate"])
def test_a_setting_that_the_user_cannot_restore_hands_over_the_responses(repeat):
    path = Path(WORK["generate"], "job.json")
    path.write_text(json.dumps({**json.loads(path.read_text()), "environment": ["tools as 0.13.0 named them", 8]}))
    assert "because it had another environment" in repeat(code=1)
    (written,) = path.parent.glob("responses_*")
    assert_has(written, *saved_in(path.parent))


@pytest.mark.parametrize(
    ("case", "sign"),
    [
        ("0.4.0 score", "are now in rewards-responses.jsonl.0.4.0"),
        ("0.7.0 score", "saved rewards are discarded"),
        ("0.14.0 score", "have been scored before"),
        ("0.15.0 score", "have been scored before"),
        (f"{NEWEST} score", "have been scored before"),
    ],
)
def test_scoring_continues(repeat, sign):
    assert sign in repeat()
    assert [row["reward"] for row in read("responses.jsonl")] == [3, 4, 3, 4] * 14


@pytest.mark.parametrize("case", ["0.15.0 generate"])
def test_a_job_keeps_the_rules_of_0_15(repeat):
    rules = JobRules.read(Path(WORK["generate"]))
    row = {"q": "Where?", "context": "In Rome."}
    form = prompt_records.RecordForm(columns=(("messages", "q"),))
    assert prompt_records.read(row, form)[0]["messages"][0]["content"] == "In Rome.\n\nWhere?"
    assert prompt_records.read(row, rules.reading(form))[0]["messages"][0]["content"] == "Where?"
    assert passing_threshold([-1, 1], rules.skip_failed) is None and passing_threshold([0, 1], rules.skip_failed) == 1
    repeat()
    assert all("min_reward" not in example for example in read("sft.jsonl"))
