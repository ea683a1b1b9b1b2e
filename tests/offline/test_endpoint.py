"""`generate` and `evaluate` with an endpoint: selection, resuming, failures and tools."""

import json
import re
import time
from collections import Counter
from pathlib import Path

import pytest

from nemo_aligner.distributed.workers import retry
from nemo_aligner.offline import sampler
from nemo_aligner.offline.endpoint_episodes import seed_of
from tests.support.files import read, write
from tests.support.mock_endpoint import error, reply, seeded

EVEN = "--prompts chats.jsonl --reward mine.py:even"
KEY = "sk-secret-123"


def drawn(prompt: int, count: int) -> list[int]:
    """What the mock answers, in order."""
    return [seed_of(0, prompt, number, 0) % 1000 for number in range(count)]


def test_keep_stops_at_the_first_accepted_responses(cli, server):
    server.answer = lambda request: time.sleep(0.01) or seeded(request)
    said = cli("generate", server.url, EVEN, "--keep 2 --concurrency 3 --output sft.jsonl")
    expected = [(f"q{prompt}", str(n)) for prompt in range(6) for n in [n for n in drawn(prompt, 64) if n % 2 == 0][:2]]
    assert [tuple(message["content"] for message in row["messages"]) for row in read("sft.jsonl")] == expected
    assert len(read("sft.rollouts.jsonl")) <= len(server.requests) < 6 * 16 and server.most_in_flight <= 3
    assert f"{10 * len(server.requests)} prompt and {3 * len(server.requests)} completion tokens" in said
    assert not Path("sft.jsonl.partial").exists() and "exists" in cli(
        "generate", server.url, EVEN, "--output sft.jsonl", code=2
    )


@pytest.mark.parametrize("how", ["-n 8", "--keep 1"])
def test_a_prompt_with_only_correct_responses_is_not_called_unsolved(cli, server, how):
    Path("kinds.py").write_text(
        "def f(responses, kind):\n    return [int(x) % 2 if k == 2 else k for x, k in zip(responses, kind)]\n"
    )
    write("kinds.jsonl", [{"question": f"q{kind}", "kind": kind} for kind in range(3)])
    job = "--prompts kinds.jsonl --reward kinds.py:f --min-reward 1 --format preference --output pairs.jsonl"
    said = " ".join(cli("generate", server.url, job, how).split())
    assert "1 written, 1 unsolved, 0 truncated, 0 failed, 1 without a worse response" in said


def test_pairs_are_the_same_from_the_model_and_from_its_scored_file(cli, server):
    cli("generate", server.url, EVEN, "--keep 1 --format preference --output pairs.jsonl")
    cli("generate pairs.rollouts.jsonl --keep 1 --format preference --output again.jsonl")
    assert read("pairs.jsonl") == read("again.jsonl")
    for prompt, row in enumerate(read("pairs.jsonl")):
        first = [next(str(n) for n in drawn(prompt, 32) if n % 2 == odd) for odd in (0, 1)]
        assert [row[side][0]["content"] for side in ("chosen", "rejected")] == first
    assert prompt == 5 and row["prompt"] == [{"role": "user", "content": "q5"}]


@pytest.mark.parametrize("how", ["-n 4", "--keep 2"])
def test_an_interrupted_job_repeats_nothing(cli, server, monkeypatch, how):
    monkeypatch.setattr(sampler, "RESPONSES_PER_CHUNK", 16)
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    monkeypatch.setenv("OPENAI_BASE_URL", server.url)
    cli("generate", server.url, EVEN, how, "--output whole.jsonl")
    server.requests.clear()
    Path("scored").unlink()
    command, answered = ["generate", server.url, EVEN, how, "--concurrency 1 --output out.jsonl"], []

    def answer(request):
        if len(server.requests) == 7:
            return error(401, f"wrong key {KEY}")
        answered.append(request["seed"])
        return seeded(request)

    server.answer = answer
    said = cli(*command, code=1)
    assert "wrong key ***" in said and KEY not in said and server.requests[0]["key"] == f"Bearer {KEY}"
    assert not any(KEY in file.read_text() for file in Path("out.jsonl.partial").glob("*.json*"))
    with open("out.jsonl.partial/000000.jsonl", "a") as file:
        file.write('{"respon')  # as a kill leaves it
    assert "different --seed (0, now 1)" in cli(*command, "--seed 1", code=2)
    cli(*command)
    assert read("out.jsonl") == read("whole.jsonl") and len(set(answered)) == len(answered)
    scored = Counter(line for line in Path("scored").read_text().splitlines() if "made-up" not in line)
    assert sum(scored.values()) - len(scored) <= (how != "-n 4")  # a call in flight is not saved


def test_responses_outlive_a_broken_reward_and_are_scored_by_the_fixed_one(cli, server):
    Path("broken").touch()
    command = ["generate", server.url, EVEN, "-n 2 --output out.jsonl"]
    assert "raised ValueError: broken" in cli(*command, code=1)
    Path("mine.py").write_text("def even(responses):\n    return [7] * len(responses)\n")
    cli(*command)
    assert len(server.requests) == 12 and [line["reward"] for line in read("out.jsonl")] == [7] * 12


@pytest.mark.parametrize("failure", [reply("cut", "abort"), reply("cut", "error"), (200, {"choices": []})])
def test_failures_with_status_200_are_retried(cli, server, monkeypatch, failure):
    monkeypatch.setattr(retry, "FIRST_PAUSE_S", 1e-4)
    server.answer = lambda request: failure if len(server.requests) == 2 else seeded(request)
    cli("generate", server.url, "--prompts chats.jsonl --concurrency 1 --output out.jsonl")
    assert [line["response"] for line in read("out.jsonl")] == [str(drawn(prompt, 1)[0]) for prompt in range(6)]


def test_only_known_finish_reasons_count_as_complete(cli, server):
    reasons = ["stop", None, "eos_token", "length", "model_length", "repetition"]
    server.answer = lambda request: reply("2", reasons[int(request["messages"][0]["content"][1])])
    cli("generate", server.url, "--prompts chats.jsonl --max-length 8 --output out.jsonl")
    assert [line["finished"] for line in read("out.jsonl")] == [True] * 3 + [False] * 3


def test_evaluate_with_lone_surrogates_and_a_rejected_prompt(cli, server):
    def answer(request):
        is_rejected = request["messages"][0]["content"] == "q0"
        return error(400, "too long") if is_rejected else reply("\U0001f600 \ud83d", reasoning_content="\ud83d")

    server.answer = answer
    write("old.jsonl", [{"question": f"q{n}", "response": "2" if n else "\ud83d"} for n in range(6)])
    said = cli(
        "evaluate old.jsonl",
        f"{server.url}#teacher",
        "--prompts chats.jsonl --reward mine.py:length --output ev",
    )
    assert re.search(r"scored prompts +6 +5", said) and Path("ev/report.html").exists()
    assert {line["response"] for line in read("ev/teacher.jsonl")} == {"\U0001f600 \ufffd"}
    server.answer, server.requests[:] = seeded, []
    cli("evaluate old.jsonl", f"{server.url}#teacher", "--prompts chats.jsonl --reward mine.py:length --output ev")
    assert len(server.requests) == 1 and len(read("ev/teacher.jsonl")) == 6
    assert not Path("ev/partial").exists() and not Path("ev/teacher.failed.jsonl").exists()


def test_wrong_urls_and_flags_fail_before_sampling(cli, server):
    rest = "--prompts chats.jsonl --output out.jsonl"
    assert "--api-key-env" in cli("generate", server.url.replace("//", "//me:key@"), rest, code=2)
    assert "--keep needs --reward" in cli("generate", server.url, rest, "--keep 1", code=2)
    assert "fixed number of samples" in cli("generate", server.url, rest, "--reward majority_vote --keep 1", code=2)
    server.models = ["a", "b"]
    assert f"choose one as {server.url}#NAME" in cli("generate", server.url, rest, code=2)
    server.greet = lambda request: error(401, "no key")
    assert "--api-key-env=MINE: the server needs an API key" in cli(
        "generate", f"{server.url}#a", rest, "--api-key-env MINE", code=2
    )
    assert not server.requests and not list(Path().glob("out*"))


def test_majority_vote_needs_no_answers(cli, server):
    write("open.jsonl", [{"question": "q"}])
    answers = iter(["The answer is 4.", "#### 5", r"\boxed{4}", "The answer is 4."])
    server.answer = lambda request: reply(next(answers), reasoning_content="Hm.")
    cli(
        "generate",
        server.url,
        "--prompts open.jsonl --reward majority_vote -n 4 --keep 3 --concurrency 1 --output o.jsonl",
    )
    kept = [(row["messages"][1]["content"], row["messages"][1]["reasoning_content"]) for row in read("o.jsonl")]
    assert kept == [("The answer is 4.", "Hm."), (r"\boxed{4}", "Hm.")]


ENVIRONMENT = '''
class Counter:
    def reset(self, answer, **record):
        self.value = answer

    def add(self, amount: int) -> str:
        """Add to the counter."""
        self.value += amount
        return str(self.value)

    def get_reward(self):
        return 0.5

def reached(completions, environments, answer):
    return [float(each.value == start + 2) for each, start in zip(environments, answer)]
'''


def test_episodes_with_tools(cli, server):
    Path("counter.py").write_text(ENVIRONMENT)

    def answer(request):
        if (last := request["messages"][-1])["role"] == "tool":
            return reply(f"It is {last['content']}.")
        arguments = "{broken" if last["content"] == "q0" else '{"amount": 2}'
        call = {"id": "x", "type": "function", "function": {"name": "add", "arguments": arguments}}
        return reply(None, "tool_calls", tool_calls=[call])

    server.answer = answer
    cli("generate", server.url, "--prompts chats.jsonl --environment counter.py:Counter --reward counter.py:reached",
        "--environment-weight 1 --min-reward 1.5 --concurrency 2 --output sft.jsonl")  # fmt: skip
    rows = read("sft.jsonl")
    assert [row["messages"][-1]["content"] for row in rows] == [f"It is {n + 2}." for n in range(1, 6)]
    assert rows[0]["messages"][1]["tool_calls"][0]["function"]["arguments"] == {"amount": 2}
    assert rows[0]["tools"] == server.requests[0]["tools"] and rows[0]["tools"][0]["function"]["name"] == "add"
    _, call, result = server.requests[-1]["messages"]
    assert (
        json.loads(call["tool_calls"][0]["function"]["arguments"])
        and result["tool_call_id"] == call["tool_calls"][0]["id"]
    )
    assert " 0.500" in cli("evaluate", server.url, "--prompts chats.jsonl --environment counter.py:Counter")


def test_evaluate_compares_endpoints_on_raw_texts(cli, server):
    write("texts.jsonl", [{"text": f"{number} +", "answer": number} for number in range(3)])
    server.answer = lambda request: (200, {"choices": [{"text": request["model"][1:], "finish_reason": "stop"}]})
    said = cli("evaluate", f"{server.url}#m1 {server.url}#m2 --prompts texts.jsonl --reward mine.py:even")
    assert "m2 is better than m1 on 3 of 3 prompts" in said and server.requests[0]["path"] == "/v1/completions"


@pytest.mark.parametrize(("flags", "is_sent"), [("", False), ("--api-key-env OPENAI_API_KEY", True)])
def test_another_server_gets_openais_key_only_if_the_user_names_it(cli, server, monkeypatch, flags, is_sent):
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
    cli("generate", server.url, EVEN, flags, "--output out.jsonl")
    assert {KEY in request["key"] for request in server.requests} == {is_sent}


def test_a_score_that_covers_only_some_prompts_is_an_error(cli, server):
    Path("half.py").write_text("def f(responses, answer):\n    return [1.0 if x % 2 else None for x in answer]\n")
    said = cli("evaluate", server.url, "--prompts chats.jsonl --reward half.py:f", code=1)
    assert "3 of 6 prompts lack a response or a reward" in said


def test_documents_are_sent_or_refused(cli, server):
    write("rag.jsonl", [{"question": "Who?", "documents": [{"text": "Bob did it."}]}])
    with pytest.raises(AssertionError, match="the column 'documents' does not reach it"):
        cli("generate", server.url, "--prompts rag.jsonl --output a.jsonl")
    mapped = '{"chat_template_kwargs.documents":"documents"}'
    cli("generate", server.url, "--prompts rag.jsonl --output b.jsonl --columns", mapped)
    assert server.requests[-1]["chat_template_kwargs"] == {"documents": [{"text": "Bob did it."}]}
