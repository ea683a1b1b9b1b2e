"""Requests sample as the user asked, and follow the API's rules."""

import json
import re
from pathlib import Path

import pytest
from jsonschema import Draft202012Validator

from nemo_aligner.offline.chat_protocol import ToolNames
from tests.support.files import read, write
from tests.support.mock_endpoint import error, reply

JOB = "--prompts chats.jsonl --output out.jsonl"


def rejecting(server, is_rejected, message="Bad request"):
    """The mock rejects some requests, by default without saying why. Returns the list of the samples that it serves."""
    served = []

    def greet(request):
        return error(400, message) if is_rejected(request) else reply("8")

    def answer(request):
        served.extend([] if is_rejected(request) else [request])
        return greet(request)

    server.greet, server.answer = greet, answer
    return served


@pytest.mark.parametrize("column", ["question", "text"])
def test_a_limit_above_the_servers_is_an_error(cli, server, column):
    write("chats.jsonl", [{column: "q0"}])
    rejecting(server, lambda request: request.get("max_tokens", 1) > 8192, "max_tokens: the range is [1, 8192]")
    said = cli("generate", server.url, JOB, "--max-length 16000", code=2)
    assert "--max-length 16000" in said and "8192" in said and not server.requests


@pytest.mark.parametrize("column", ["question", "text"])
def test_the_limit_is_renamed_if_no_value_is_accepted(cli, server, column):
    write("chats.jsonl", [{column: "q0"}])
    served = rejecting(server, lambda request: "max_tokens" in request)
    cli("generate", server.url, JOB, "--max-length 999")
    assert [request["max_completion_tokens"] for request in served] == [999]


def test_a_server_that_takes_temperature_or_top_p(cli, server):
    served = rejecting(server, lambda request: {"temperature", "top_p"} <= request.keys(), "not both")
    assert "not both" in cli("generate", server.url, JOB, "--top-p 0.5 --temperature 0.7", code=2)
    cli("generate", server.url, JOB, "--top-p 0.5")
    assert [request["top_p"] for request in served] == [0.5] * 6


@pytest.mark.parametrize(
    ("field", "flags"), [("temperature", "--temperature 0.7"), ("stop", "--end x"), ("k", '--extra-body {"k":1}')]
)
def test_a_rejected_option_is_an_error(cli, server, field, flags):
    rejecting(server, lambda request: field in request)
    assert f"{flags.split()[0]} " in cli("generate", server.url, JOB, flags, code=2)
    assert len(server.requests) == (field == "k")  # which may be valid with a real prompt


def test_options_are_settled_later_if_the_server_is_busy_at_first(cli, server):
    rejecting(server, lambda request: "temperature" in request)
    greet, replies = server.greet, [error(503, "loading")]
    server.greet = lambda request: replies.pop() if replies else greet(request)
    assert "--temperature 0.7" in cli("generate", server.url, JOB, "--temperature 0.7", code=1)


def test_an_error_that_mentions_an_option_does_not_remove_it(cli, server):
    served = rejecting(server, lambda request: "q0" in str(request), "bad seed, role, temperature or max_tokens")
    cli("generate", server.url, JOB, "--system-prompt Hi --concurrency 1")
    assert len(served) == 5 and all({"seed", "temperature", "max_tokens"} <= request.keys() for request in served)
    assert all(request["messages"][0]["role"] == "system" for request in served)


def test_a_server_without_seeds_and_system_role(cli, server):
    served = rejecting(server, lambda request: "seed" in request or request["messages"][0]["role"] == "system")
    cli("generate", server.url, JOB, "--system-prompt Hi")
    assert sorted(request["messages"][0]["content"] for request in served) == [f"Hi\n\nq{n}" for n in range(6)]


def test_a_providers_own_fields(cli, server):
    write("chats.jsonl", [{"question": "q0", "chat_template_kwargs": {"a": 1}}])
    assert "use --max-length" in cli("generate", server.url, JOB, '--extra-body {"max_tokens":5}', code=2)
    cli("generate", server.url, JOB, '--extra-body {"reasoning_effort":"high","chat_template_kwargs":{"b":2}}')
    (request,) = server.requests
    assert request["reasoning_effort"] == "high" and request["chat_template_kwargs"] == {"a": 1, "b": 2}


TOOLS = '''
from dataclasses import dataclass, make_dataclass

@dataclass
class Item:
    name: str
    parts: list["Item"]

Other = make_dataclass("Item", [("count", int)])

def order(items: list[Item], others: list[Other]):
    """Order items."""
    return f"ordered {items[0].parts[0].name} and {others[0].count}"

order.__name__ = "shop.order"
'''
ARGUMENTS = {"items": [{"name": "a", "parts": [{"name": "b", "parts": []}]}], "others": [{"count": 2}]}


def test_tool_names_schemas_and_opaque_fields(cli, server):
    Path("tools.py").write_text(TOOLS)
    write("chats.jsonl", [{"question": "q0"}])
    function = {"name": "shop_order", "arguments": json.dumps(ARGUMENTS, indent=1)}
    call = {"id": "toolu_1", "type": "function", "function": function, "extra_content": {"signature": "abc"}}
    opaque = {"reasoning_details": [{"type": "reasoning.encrypted", "data": "xyz"}], "tool_calls": [call]}
    turns = [reply("Done."), reply(None, "tool_calls", refusal=None, **opaque)]
    server.answer = lambda request: turns.pop()
    cli("generate", server.url, JOB, "--tools tools.py:order")

    first, second = server.requests
    assert first["tools"][0]["function"]["name"] == "shop_order"
    validator = Draft202012Validator(first["tools"][0]["function"]["parameters"])
    assert validator.is_valid(ARGUMENTS) and not validator.is_valid({**ARGUMENTS, "others": ARGUMENTS["items"]})
    assert second["messages"][1:] == [
        {"role": "assistant", "content": "", **opaque},
        {"role": "tool", "content": "ordered b and 2", "name": "shop_order", "tool_call_id": "toolu_1"},
    ]
    (line,) = read("out.jsonl")
    assert line["messages"][0]["tool_calls"][0]["function"]["name"] == "shop.order" and "xyz" not in str(line)


def test_aliases_are_valid_and_distinct():
    real = ["a.b", "a/b", "a_b", "x" * 70, "x" * 71, "größe"]
    names = ToolNames([{"name": name} for name in real])
    sent = [tool["function"]["name"] for tool in names.schemas]
    assert sent[2] == "a_b" and all(re.fullmatch(r"[a-zA-Z0-9_-]{1,64}", name) for name in sent)
    assert [names.with_real_name({"function": {"name": name}})["function"]["name"] for name in sent] == real


@pytest.mark.parametrize("field", ["response_format", "tool_choice"])
def test_an_option_that_suits_only_the_real_requests(cli, server, field):
    write(
        "chats.jsonl", [{"question": f"q{n} in JSON", "tools": [{"name": "add", "parameters": {}}]} for n in range(3)]
    )
    needed = {"response_format": "JSON", "tool_choice": "add"}[field]
    rejecting(server, lambda request: field in request and needed not in json.dumps(request))
    answer = server.answer
    server.answer = lambda request: error(400, "no") if "q2" in json.dumps(request) else answer(request)
    assert "2 written" in cli("generate", server.url, JOB, f'--extra-body {{"{field}":"x"}}')
    assert all(field in request for request in server.requests)


def test_a_server_that_rejects_template_variables_stops_the_job_at_once(cli, server):
    served = rejecting(server, lambda request: "chat_template_kwargs" in request)
    said = cli("generate", server.url, JOB, '--chat-template-kwargs {"enable_thinking":false}', code=2)
    assert "--chat-template-kwargs" in said and "the server rejects it" in said and not served
