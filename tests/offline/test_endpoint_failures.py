"""A job with a paid endpoint or judge accounts for every prompt, and pays for nothing twice."""

import json
import random
import re
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from nemo_aligner.distributed.workers import retry
from nemo_aligner.offline import endpoint
from nemo_aligner.offline.endpoint_episodes import seed_of
from nemo_aligner.servers.endpoints import service
from tests.support.files import read, write
from tests.support.mock_endpoint import error, is_control, reply, seeded

JOB = "--prompts chats.jsonl --output out.jsonl"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(retry, "FIRST_PAUSE_S", 1e-3)
    monkeypatch.setattr(retry, "LONGEST_PAUSE_S", 0.02)
    monkeypatch.setattr(service, "RATE_WINDOW_S", 0.3)


def prompts(count):
    write("chats.jsonl", [{"question": f"q{number}", "answer": number} for number in range(count)])


def number_of(request) -> int:
    return int(request["messages"][0]["content"][1:])


def written(path="out.jsonl") -> list[int]:
    return [line["prompt_index"] for line in read(path)]


@pytest.mark.parametrize("status", [400, 402, 403, 429, 500])
def test_a_failing_service_stops_the_job_with_its_work(cli, server, monkeypatch, status):
    monkeypatch.setattr(endpoint, "RETRY_FOR_S", 0.5)
    paid, credit = [], [3]

    def answer(request):
        if len(paid) >= credit[0]:
            return error(status, "buy more credit")
        paid.extend([] if is_control(request) else [number_of(request)])
        return reply("8")

    server.answer = server.greet = answer
    said = cli("generate", server.url, JOB, "--concurrency 1", code=1)
    assert "buy more credit" in said and "30 prompt and 9 completion tokens" in said and not Path("out.jsonl").exists()
    credit[0] = 100
    assert "6 written, 0 unsolved, 0 truncated, 0 failed" in cli("generate", server.url, JOB)
    assert sorted(paid) == written() == list(range(6))


@pytest.mark.parametrize("spares_controls", [False, True])
def test_an_outage_that_outlasts_a_requests_attempts_costs_no_prompt(cli, server, spares_controls):
    def is_down():
        return 2 < len(server.requests) < 2 + 3 * retry.MAX_SERVER_ERRORS

    server.answer = lambda request: error(500, "oops") if is_down() else seeded(request)
    server.greet = lambda request: error(500, "oops") if is_down() and not spares_controls else reply("OK")
    said = cli("generate", server.url, JOB, "--concurrency 1")
    assert written() == list(range(6)) and ("retrying the failed prompts" in said) == spares_controls


@pytest.mark.parametrize("status", [400, 402, 404, 413, 429, 500, "hangs", "malformed"])
def test_an_impossible_request_costs_only_its_prompt(cli, server, monkeypatch, status):
    monkeypatch.setattr(endpoint, "REQUEST_TIMEOUT_S", 1 if status == "hangs" else 60)

    def answer(request):
        if number_of(request) != 2:
            return seeded(request)
        time.sleep(3 if status == "hangs" else 0)
        return error(status, "too large") if isinstance(status, int) else (200, {"choices": [{"message": None}]})

    server.answer = answer
    said = cli("generate", server.url, JOB)
    assert "5 written, 0 unsolved, 0 truncated, 1 failed" in said and written() == [0, 1, 3, 4, 5]
    (failed,) = read("out.failed.jsonl")
    assert failed["prompt_index"] == 2 and failed["record"]["question"] == "q2"
    assert {"hangs": "no reply within", "malformed": "no valid message"}.get(status, "too large") in failed["reason"]
    server.answer, server.requests[:] = seeded, []
    cli("generate", server.url, JOB)
    assert list(map(number_of, server.requests)) == [2] and written() == list(range(6))
    assert [path.name for path in Path().glob("out*")] == ["out.jsonl"]


def test_a_request_that_loses_the_race_for_a_rate_limit_is_not_blamed(cli, server, monkeypatch):
    monkeypatch.setattr(service, "RATE_WINDOW_S", 60)

    def answer(request):
        is_unlucky = number_of(request) == 0 and len(server.requests) < 4 * retry.MAX_SERVER_ERRORS
        return error(429, "slow down") if is_unlucky else seeded(request)

    server.answer = answer
    assert "retrying the failed" not in cli("generate", server.url, JOB)
    assert written() == list(range(6))


def test_every_prompt_is_counted_and_a_few_failures_are_tolerated(cli, server):
    prompts(100)
    answers = {0: error(400, "too long"), 1: reply("2", "length"), 2: reply("3"), 3: reply("3")}
    server.answer = lambda request: answers.get(number_of(request), reply("2"))
    said = cli("generate", server.url, JOB, "--reward mine.py:even --keep 1 -n 16 --concurrency 2 --max-length 8")
    assert "100 prompts: 96 written, 2 unsolved, 1 truncated, 1 failed" in said and Path("out.jsonl.partial").exists()
    assert Counter(map(number_of, server.requests))[0] <= 2 * 4, "a bad prompt does not use up its 16 samples"


@pytest.mark.slow
def test_a_job_whose_every_request_is_rejected_stops_early_and_can_be_changed(cli, server):
    prompts(1000)
    server.answer = lambda request: error(400, "no tools here")
    assert "no tools here" in cli("generate", server.url, JOB, code=1) and len(server.requests) < 200
    prompts(3)
    server.answer = seeded
    cli("generate", server.url, JOB, "--max-length 9")
    assert written() == [0, 1, 2]


def test_a_token_budget_counts_all_starts(cli, server):
    prompts(40)
    command = ["generate", server.url, JOB, "--concurrency 4 --token-budget"]
    assert "--token-budget 130 is spent" in cli(*command, 130, code=1)
    assert 10 <= (count := len(server.requests)) <= 10 + 4
    cli(*command, 130, code=1)
    assert len(server.requests) == count
    cli(*command, 40 * 13)
    assert len(server.requests) == len(written()) == 40


def test_a_budget_needs_a_server_that_counts_tokens(cli, server):
    server.answer = lambda request: (200, {"choices": reply("8")[1]["choices"]})
    assert "no token usage" in cli("generate", server.url, JOB, "--token-budget 99 --concurrency 1", code=1)
    assert len(server.requests) == 1


def test_billed_failures_are_counted_and_not_repeated_often(cli, server):
    server.answer = lambda request: reply("cut", "error") if number_of(request) == 2 else seeded(request)
    said = cli("generate", server.url, JOB)
    assert len(server.requests) == 5 + 2 * 3 and "110 prompt and 33 completion tokens" in said


def test_a_malformed_call_is_kept_and_not_called_truncated(cli, server):
    Path("tools.py").write_text('def add(a: int):\n    """Add."""\n')
    call = {"id": "x", "function": {"name": "add", "arguments": "{broken"}}
    server.answer = lambda request: reply(None, "tool_calls", tool_calls=[call])
    said = cli("generate", server.url, JOB, "--tools tools.py:add")
    assert "0 truncated" in said and "6 with a malformed tool call" in said
    assert "{broken" in read("out.jsonl")[0]["messages"][0]["content"]


def test_an_episode_whose_tool_crashes_is_not_blamed_on_the_length_alone(cli, server):
    Path("tools.py").write_text('import os\ndef add(a: int):\n    """Add."""\n    os._exit(1)\n')
    prompts(3)
    call, answered = {"id": "x", "function": {"name": "add", "arguments": '{"a": 1}'}}, server.answer
    crashing = reply(None, "tool_calls", tool_calls=[call])
    server.answer = lambda request: crashing if number_of(request) == 2 else answered(request)
    said = cli("generate", server.url, JOB, "--tools tools.py:add")
    assert "1 truncated (see --max-length, --max-turns and --tools-timeout; or a tool crashed)" in said


def test_progress_projects_the_total(cli, server, monkeypatch):
    prompts(100)
    lines = []
    text = property(lambda _: lines[-1], lambda _, line: lines.append(line))
    monkeypatch.setattr("nemo_aligner.common.terminal.Progress.text", text, raising=False)
    cli("generate", server.url, JOB, "--concurrency 1")
    totals = {found[1] for line in lines if (found := re.search(r"\d of about ([\d,]+) tokens", line))}
    assert "1,300" in totals


@pytest.fixture
def judged(server):
    """The flags of a judge on the mock, which rates all but the prompts in `server.refused`, within `server.credit`."""
    server.refused, server.credit, server.rated = set(), 1000, []

    def answer(request):
        if request["model"] != "judge":
            time.sleep(0.05)  # so that some are in flight when the judge fails
            return reply("An answer.")
        if len(server.rated) >= server.credit:
            return error(403, "buy more credit")
        if found := re.search(r"request\nq(\d+)\n.*\nAn answer", request["messages"][-1]["content"]):
            if int(found[1]) in server.refused:
                return error(400, "too long") if found[1] == "4" else reply("Let me think", "length")
            server.rated.append(int(found[1]))
        return reply("Rating: 8")

    server.answer = server.greet = answer
    kwargs = json.dumps({"url": server.url, "model": "judge", "num_requests": 1}, separators=",:")
    return f"--reward judge --kwargs {kwargs}"


@pytest.mark.slow
def test_a_judge_without_credit_stops_the_job(cli, server, judged):
    prompts(150)
    server.credit = 20
    assert "buy more credit" in cli("generate", server.url, JOB, judged, code=1)
    server.credit = 1000
    cli("generate", server.url, JOB, judged)
    assert [line["reward"] for line in read("out.jsonl")] == [pytest.approx(0.8)] * 150
    assert sorted(server.rated) == list(range(150))
    assert sum(request["model"] != "judge" for request in server.requests) == 150


@pytest.mark.slow
def test_raising_the_judges_budget_keeps_its_ratings(cli, server, judged):
    for budget, code in ((50, 1), (5000, 0)):
        cli("generate", server.url, JOB, f'{judged[:-1]},"token_budget":{budget}}}', code=code)
    assert sorted(server.rated) == list(range(6))


@pytest.mark.parametrize("command", ["generate", "score"])
@pytest.mark.slow
def test_only_what_the_judge_failed_on_is_rated_again(cli, server, judged, command):
    arguments = ["generate", server.url, JOB, judged]
    if command == "score":
        write("out.jsonl", [{"question": f"q{number}", "response": "An answer."} for number in range(6)])
        arguments = ["score out.jsonl", judged]
    for server.refused in ({1, 4}, {1, 4}, {4}):
        assert f"{len(server.refused)} of 6" in cli(*arguments, code=int(len(server.refused) > 1))
        assert {row for row, line in enumerate(read("out.jsonl")) if line["reward"] is None} == server.refused
    server.refused = set()
    cli(*arguments)
    assert sorted(server.rated) == list(range(6)) and all(line["reward"] for line in read("out.jsonl"))
    assert [path.name for path in Path().glob("*out.*")] == ["out.jsonl"]


# Repeats the command until it succeeds. Each start is a fork that has imported everything; most of them are killed.
RESTARTS = """
import os, random, signal, sys, time
import nemo_aligner.commands.generation
from nemo_aligner.commands.main import app
from nemo_aligner.offline import endpoint, sampler
from nemo_aligner.distributed.workers import retry

retry.FIRST_PAUSE_S, retry.LONGEST_PAUSE_S = 0.002, 0.05
endpoint.REQUEST_TIMEOUT_S, sampler.RESPONSES_PER_CHUNK = 1, 128
dice = random.Random(int(sys.argv[1]))

def saved():
    return sum(entry.stat().st_size for entry in os.scandir("out.jsonl.partial") if entry.name.endswith(".jsonl"))

kills = 0
for start in range(60):
    size = saved() + dice.randint(1000, 15000)
    if (pid := os.fork()) == 0:
        app(sys.argv[2:])
    while (ended := os.waitpid(pid, os.WNOHANG))[0] == 0:
        time.sleep(0.005)
        if kills < 3 and saved() > size:
            os.kill(pid, signal.SIGKILL)
    print("exit", code := os.waitstatus_to_exitcode(ended[1]), flush=True)
    kills += code == -9
    if code > 0 and os.path.exists("no_credit"):
        os.remove("no_credit")
    if code == 0:
        break
"""
MALFORMED = [b'{"choices": [{"mess', b"null", b"[]", b"\xff", b"<html>Bad gateway</html>", b'{"choices": [7]}']


@pytest.mark.exhaustive
@pytest.mark.parametrize(("seed", "how"), [(0, "-n 4 --format sft"), (1, "--keep 2")])
def test_faults_and_kills_do_not_change_the_dataset(cli, server, seed, how):
    prompts(120)
    command = f"generate {server.url}#teacher --prompts chats.jsonl --reward mine.py:even {how} --concurrency 8"
    cli(command, "--output undisturbed.jsonl")
    dice, faults, repeated, spell = random.Random(seed), Counter(), [], []
    spells = [[error(500, "outage")] * 150, [], [error(429, "slow down")] * 60]
    no_credit = Path("no_credit")  # the second spell, which lasts until the command has stopped by itself

    def is_saved(request):
        texts = [file.read_text() for file in Path("out.jsonl.partial").glob("*.jsonl")]
        events = [json.loads(line) for text in texts for line in text.split("\n")[:-1]]
        lines = [event["response"] for event in events if "response" in event.get("response", ())]
        own = [line["number"] for line in lines if line["prompt_index"] == number_of(request)]
        return request["seed"] in {seed_of(0, number_of(request), number, 0) for number in own}

    def answer(request):
        with server.lock:
            chance = dice.random()
            if no_credit.exists():
                return error(403, "no credit")
            if not spell and chance < 0.03 and faults["spells"] < len(spells):
                spell.extend(spells[faults["spells"]])
                faults["spells"] += 1
                if not spell:
                    no_credit.touch()
            if spell:
                return spell.pop()
        if chance > 0.95:
            faults["malformed"] += 1
            return 200, MALFORMED[faults["malformed"] % len(MALFORMED)]
        if chance > 0.93:
            faults["hangs"] += 1
            time.sleep(2)
        elif not is_control(request) and is_saved(request):
            repeated.append(request)
        return reply("OK") if is_control(request) else seeded(request)

    server.answer = server.greet = answer
    Path("out.jsonl.partial").mkdir()
    arguments = [sys.executable, "-c", RESTARTS, str(seed), *command.split(), "--output", "out.jsonl"]
    process = subprocess.run(arguments, capture_output=True, text=True, timeout=240)
    codes = list(map(int, re.findall(r"^exit (\S+)", process.stdout, re.MULTILINE)))
    assert codes[-1] == 0 and codes.count(-9) >= 3 and {1, 2} & set(codes), process.stdout + process.stderr
    assert faults["spells"] >= 3 and faults["hangs"] and faults["malformed"] >= len(MALFORMED)
    assert read("out.jsonl") == read("undisturbed.jsonl") and not repeated
    assert read("out.rollouts.jsonl") == read("undisturbed.rollouts.jsonl")
