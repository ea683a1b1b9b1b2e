"""Replies of hosted services that are neither a response nor an outage."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from nemo_aligner.servers.endpoints import client
from nemo_aligner.servers.endpoints.refusals import verdict_on
from tests.support.mock_endpoint import reply

BLOCKED = 200, {"choices": [{"index": 0, "finish_reason": "content_filter: PROHIBITED_CONTENT"}]}


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (BLOCKED, "PROHIBITED_CONTENT"),
        (reply(None, "content_filter"), "content_filter"),
        (reply(None, refusal="I cannot help."), "I cannot help."),
        (reply("word " * 300_000), "longer than 1 MB"),
    ],
    ids=["no message", "filtered", "refused", "endless"],
)
def test_a_prompt_fails_with_its_reason_and_is_not_retried_as_an_outage(cli, server, monkeypatch, answer, reason):
    monkeypatch.setattr(client, "LONGEST_REPLY", 2**20)
    server.answer = lambda request: answer if request["messages"][-1]["content"] == "q3" else reply("fine")
    assert "1 of 6 prompts failed" in cli("generate", server.url, "--prompts chats.jsonl -n 1 --output out.jsonl")
    assert reason in Path("out.failed.jsonl").read_text()
    assert sum(request["messages"][-1]["content"] == "q3" for request in server.requests) <= 4


def test_a_402_is_temporary_only_if_it_says_when_to_retry():
    error = Exception("no credit")
    error.response = SimpleNamespace(status_code=402, headers={})
    assert verdict_on(error) is None
    error.response.headers["Retry-After"] = "2"
    assert (verdict_on(error).kind, verdict_on(error).retry_after_s) == ("busy", 2)
