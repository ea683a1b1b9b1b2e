"""A length limit that the user has not chosen never decides a result."""

import pytest

from nemo_aligner.models.restore import load_checkpoint_model_config
from tests.support.files import read, write
from tests.support.mock_endpoint import error, reply

JOB = "--prompts chats.jsonl --reward mine.py:even"


def test_long_responses_finish(cli, server):
    server.answer = lambda request: reply("2", "stop" if request["max_tokens"] > 3000 else "length")
    cli("evaluate", server.url, JOB, "--output out")
    assert {request["max_tokens"] for request in server.requests} == {4096}


@pytest.mark.parametrize("command", ["evaluate", "generate"])
def test_more_than_a_tenth_of_cut_responses_fail_unless_the_limit_is_given(cli, server, command):
    server.answer = lambda request: reply("2", "length" if request["messages"][0]["content"] == "q0" else "stop")
    said = cli(command, server.url, JOB, "--output default.jsonl", code=1)
    assert "1 of 6 responses" in said and "default limit of 4,096 tokens" in said
    cli(command, server.url, JOB, "--max-length 4096 --output given.jsonl")


def test_a_server_with_a_short_context_uses_its_own_limit(cli, server):
    server.greet = server.answer = lambda request: (
        error(400, "too large")
        if request.get("max_tokens", request.get("max_completion_tokens", 0)) > 2000
        else reply("2")
    )
    cli("generate", server.url, JOB, "--output out.jsonl")
    assert [line["reward"] for line in read("out.jsonl")] == [1] * 6
    assert "--max-length 4096: the server rejects it" in cli(
        "generate", server.url, JOB, "--max-length 4096 --output b.jsonl", code=2
    )


@pytest.mark.slow
def test_a_local_model_gets_half_of_a_short_context(cli, tiny_nemo):
    write("raw.jsonl", [{"text": f"fox {n}"} for n in range(4)])
    said = cli("generate", tiny_nemo, "--prompts raw.jsonl --temperature 0 --output out.jsonl", code=1)
    context = load_checkpoint_model_config(str(tiny_nemo)).max_position_embeddings
    assert max(line["num_tokens"] for line in read("out.jsonl")) == context // 2 and "default limit" in said
