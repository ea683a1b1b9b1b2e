"""`json_match` and `tool_calls` compare values, in any form that data and models give them."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.errors import RewardError
from nemo_aligner.generation.completions import Detokenizer
from nemo_aligner.rewards.calls import tool_calls_of
from nemo_aligner.rewards.graders.json_values import ToolCalls
from nemo_aligner.rewards.texts import text_columns, with_reasoning
from tests.support.commands import cli  # noqa: F401
from tests.support.files import read, write
from tests.support.graded import graded
from tests.support.mock_endpoint import reply, server  # noqa: F401
from tests.support.sft import assistant, sft_rollouts, targets, user
from tests.support.templates import TEMPLATES, ByteTokenizer
from tests.support.weather_calls import BERN, OSLO, TOOLS, call_rewards

FAMILIES = ["Qwen2.5", "Qwen3.5", "Mistral", "Llama", "OLMo", "SmolLM2"]


def tagged(*calls):
    return "\n".join(f"<tool_call>\n{json.dumps(call)}\n</tool_call>" for call in calls)


def as_openai(*calls):
    return [{"id": "1", "type": "function", "function": {**x, "arguments": json.dumps(x["arguments"])}} for x in calls]


@pytest.mark.parametrize("as_text", [False, True])
@pytest.mark.parametrize(
    ("value", "right", "wrong"),
    [
        (
            {"a": 2, "b": [True, None]},
            [' {"b":[true,null],\n"a":2.0}', '```json\n{"a": 2, "b": [true, null]}\n```'],
            ['{"a": "2", "b": [true, null]}', '{"a": 2, "b": [1, null]}', '{"a": 2, "b": [null, true]}', '{"a": 2}'],
        ),
        ({"a": 1}, ['<think>{"a": 2}</think>{"a": 1}'], ['So {"a": 1}', '{"a": 1} {"a": 1}', '{"a": 2, "a": 1}', ""]),
        ({"a": 1}, [], ['```\n{"a": 1}\n```\nDone.', '```\n{"a": 1}\n```\n```\n{"a": 1}\n```', "[" * 100_000]),
        ([], ["[ ]"], ["{}", "null", "0", '""']),
        ({"a": "</think>"}, ['{"a": "</think>"}'], ['{"a": ""}']),
        ([1], ["```[1]```", "```json[1]```"], ["```[1]``` ```[1]```"]),
        (0, ["0", "-0.0", "0e3"], ["false", '"0"', "[0]"]),
        (False, ["false"], ["0", "False"]),
    ],
)
def test_json_match(value, right, wrong, as_text):
    record = {"answer": json.dumps(value) if as_text else value}
    assert graded("json_values.JSONMatch", right + wrong, record) == [1] * len(right) + [0] * len(wrong)


@pytest.mark.parametrize(
    ("grader", "answer", "problem"),
    [
        ("json_values.JSONMatch", "Paris", "is not JSON"),
        ("json_values.JSONMatch", None, "is missing"),
        ("json_values.ToolCalls", "Paris", "is not a list of tool calls"),
        ("json_values.ToolCalls", [assistant("[weather(city='Oslo')]")], "seems to call weather in a notation"),
        ("json_values.ToolCalls", None, r"or \[\] if no tool should be called"),
        ("json_values.ToolCalls", [{"weather": {"city": ["Oslo"]}}], "is not a list of tool calls"),
        ("texts.ExactMatch", [OSLO], "use --reward json_match, or for function calls, --reward tool_calls"),
    ],
)
def test_a_reference_of_another_kind_is_refused(grader, answer, problem):
    with pytest.raises(RewardError, match=problem):
        graded(grader, ["x"], {"answer": answer, "tools": TOOLS})


@pytest.mark.parametrize("written", [list, json.dumps])
@pytest.mark.parametrize(
    "calls", [[OSLO, BERN], as_openai(OSLO, BERN), [assistant("", tool_calls=as_openai(OSLO, BERN))]]
)
def test_calls_match_in_any_order(calls, written):
    as_float, as_text = ({**OSLO, "arguments": {"days": days, "city": "Oslo"}} for days in (2.0, "2"))
    right = [tagged(BERN, OSLO), f"Wait. {tagged(as_float, BERN)}", f"[TOOL_CALLS]{json.dumps([OSLO, BERN])}"]
    wrong = [tagged(OSLO), tagged(OSLO, BERN, BERN), tagged(as_text, BERN), tagged(OSLO, BERN) + "<tool_call>{", "No."]
    assert call_rewards(right + wrong, written(calls)) == [1] * len(right) + [0] * len(wrong)


@pytest.mark.parametrize("answer", [[], "[]", "", {"role": "assistant", "content": "No.", "tool_calls": None}])
def test_an_empty_reference_allows_no_call(answer):
    responses = ["No.", f"<think>{tagged(OSLO)}</think>No.", tagged(OSLO), "<tool_call>{oops", json.dumps(OSLO)]
    assert call_rewards([*responses, "<think>Hm", "[weather(days=2)]"], answer) == [1, 1, 0, 0, 0, 0, 0]


def test_a_truncated_response_scores_0():
    assert ToolCalls()([tagged(OSLO), "Let me"], [[OSLO], []], finished=[False, False]) == [0, 0]


def test_the_last_message_of_a_chat_is_the_reference(cli, server):  # noqa: F811
    answers = [assistant("I will look.", tool_calls=as_openai(OSLO)), assistant(None, tool_calls=as_openai(BERN))]
    answers += [assistant("I cannot."), assistant(tagged(OSLO))]
    write("p.jsonl", [{"messages": [user(str(n)), each], "tools": TOOLS} for n, each in enumerate(answers)])
    for name, answer, expected in [
        ("call", reply(None, "tool_calls", tool_calls=as_openai(OSLO)), [1, 0, 0, 1]),
        ("text", reply("No."), [0, 0, 1, 0]),
        ("unparsed", reply(tagged(OSLO)), [0, 0, 0, 0]),
        ("bad", reply(None, "tool_calls", tool_calls=[{"function": {"arguments": "{", "name": "weather"}}]), [0] * 4),
    ]:
        server.answer = lambda _, answer=answer: answer
        cli(
            "generate",
            server.url,
            f"--prompts p.jsonl --output {name}.jsonl --reward tool_calls -n 1 --format rollouts",
        )
        assert [row["reward"] for row in read(f"{name}.jsonl")] == expected
        cli(f"score {name}.jsonl --reward tool_calls --output {name}.jsonl")
        assert [row["reward"] for row in read(f"{name}.jsonl")] == expected


def test_the_nulls_of_a_parquet_file_are_no_arguments(cli):  # noqa: F811
    calls = [OSLO, {"name": "clock", "arguments": {"zone": "UTC"}}, {"name": "weather", "arguments": {"city": "Rome"}}]
    tools = json.dumps([*TOOLS, {"name": "clock", "parameters": {"zone": {"type": "str"}}}])
    rows = [{"question": str(n), "tools": tools, "answer": [x], "response": tagged(x)} for n, x in enumerate(calls)]
    pq.write_table(pa.Table.from_pylist(rows), "r.parquet")
    cli("score r.parquet --reward tool_calls --output out.jsonl")
    assert [row["reward"] for row in read("out.jsonl")] == [1, 1, 1]


def test_an_api_reply_to_a_question_is_scored(cli):  # noqa: F811
    replies = [reply(text, "tool_calls", tool_calls=as_openai(x))[1] for text, x in ((None, OSLO), ("Wait.", BERN))]
    write("r.jsonl", [{"question": "Rain?", "tools": TOOLS, "answer": [OSLO], "response": each} for each in replies])
    cli("score r.jsonl --reward tool_calls")
    assert [row["reward"] for row in read("r.jsonl")] == [1, 0]


def test_a_reward_reads_the_calls_of_plain_messages():
    assert [call.arguments for call in tool_calls_of([assistant(tagged(OSLO))], None)] == [OSLO["arguments"]]


def sampled(tokenizer, record, tokens):
    completion = Detokenizer(tokenizer).parse(Rollout(Prompt(NO_TOKENS, record=record), tokens, is_end=True))
    return text_columns([completion])["responses"][0]


@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize(
    "row",
    [
        {"query": "Rain?", "tools": json.dumps(TOOLS), "answers": json.dumps([OSLO, BERN])},
        {"messages": [user("Rain?")], "tools": TOOLS, "answer": as_openai(OSLO, BERN)},
        {"messages": [user("Rain?"), assistant(None, tool_calls=as_openai(OSLO, BERN))], "tools": TOOLS},
        {"prompt": [user("Rain?")], "completion": [assistant("", tool_calls=as_openai(OSLO, BERN))], "tools": TOOLS},
        {"messages": [user("Rain?"), assistant(tagged(OSLO, BERN))], "tools": TOOLS},
    ],
    ids=["xlam", "column", "chat", "completion", "hermes"],
)
def test_the_warm_up_teaches_the_call_of_rollouts_and_the_grader_accepts_it(family, row, tmp_path):
    tokenizer = ByteTokenizer(TEMPLATES[family])
    xlam = {"query": "Rain?", "tools": TOOLS, "answers": [OSLO, BERN]}
    (target,) = sft_rollouts(tokenizer, tmp_path, [row], "jsonl")
    expected = targets(tokenizer, tmp_path, [xlam])
    has_ids = family == "Mistral"  # it writes the ids that a row has
    assert has_ids or targets(tokenizer, tmp_path, [row], "jsonl") == expected
    record = target.prompt.record
    assert ToolCalls()([sampled(tokenizer, record, target.response)], [record["answer"]], [record]) == [1]


def test_the_warm_up_leaves_out_a_row_without_a_call_or_a_reply(tmp_path, log_lines):
    tokenizer, row = ByteTokenizer(TEMPLATES["Qwen2.5"]), {"query": "Hi", "tools": TOOLS, "answers": "[]"}
    blank, replied = sft_rollouts(tokenizer, tmp_path, [row, {**row, "response": "Hello."}], "jsonl")
    assert not blank.is_fit and tokenizer.decode(replied.response.tolist()).startswith("Hello.")
    assert any("SFT leaves out the rows whose reference is an empty list" in line for line in log_lines)


@pytest.mark.parametrize("reasoning", ["", "<think>\nHm.\n</think>\n\n"])
def test_a_local_model_must_use_its_own_format(reasoning):
    tokenizer = ByteTokenizer(TEMPLATES["Qwen2.5"])
    record = {"text": "Rain?", "messages": [user("Rain?")], "tools": TOOLS}
    for text, expected in [
        (tagged(OSLO), ["weather"]),
        (json.dumps([OSLO]), None),
        ("<tool_call>{", None),
        ("No.", []),
    ]:
        response = sampled(
            tokenizer, record, torch.tensor([*tokenizer.text_to_ids(reasoning + text), tokenizer.eos_id])
        )
        for view in (response, with_reasoning(response)):
            calls = tool_calls_of(view, TOOLS)
            assert (calls and [call.name for call in calls]) == expected


def test_the_reference_at_the_end_of_a_chat_is_no_part_of_the_response(cli):  # noqa: F811
    called, other = (assistant(None, tool_calls=as_openai(call)) for call in (OSLO, BERN))
    row = {"messages": [user("Rain?"), called], "tools": TOOLS}
    rows = [{"response": called}, {"response": [other]}, {"response": called, "answer": [OSLO, OSLO]}]
    rows += [{"response": called, "messages": [user("Hi"), assistant("Hello.")]}]
    write("r.jsonl", [row | each for each in rows])
    cli("score r.jsonl --reward tool_calls")
    assert [row["reward"] for row in read("r.jsonl")] == [1, 0, 0, 0]


def test_the_warm_up_teaches_other_data_as_json(tmp_path):
    row = {"question": "Who?", "tools": TOOLS, "answer": {"name": "Bob"}}
    assert targets(ByteTokenizer(TEMPLATES["Qwen2.5"]), tmp_path, [row], "jsonl")[0].startswith('{"name": "Bob"}')


def test_null_keys_that_a_table_may_have_added_get_a_warning(cli):  # noqa: F811
    rows = [{"question": key, "answer": {key: 1}, "response": json.dumps({key: 1})} for key in "ab"]
    pq.write_table(pa.Table.from_pylist(rows), "r.parquet")
    assert "store the references as JSON text" in cli("score r.parquet --reward json_match")


def test_a_response_that_repeats_the_question_is_refused(cli):  # noqa: F811
    write("r.jsonl", [{"question": "Q", "answer": "42", "response": [user("Q"), assistant("42")]}])
    assert 'no text under "response"' in cli("score r.jsonl --reward exact_match", code=2)


def test_different_calls_are_not_reported_as_one_answer(cli, server):  # noqa: F811
    cities = ["Oslo", "Bern", "Rome"] * 10
    calls = [{"name": "weather", "arguments": {"city": city}} for city in cities]
    write("p.jsonl", [{"question": str(n), "tools": TOOLS, "answer": [call]} for n, call in enumerate(calls)])
    server.answer = lambda x: reply(
        None, "tool_calls", tool_calls=as_openai(calls[int(x["messages"][0]["content"]) % 2])
    )
    assert "gives one answer" not in cli("evaluate", server.url, "--prompts p.jsonl --reward tool_calls")


def test_a_response_without_text_is_not_the_source_of_an_empty_reference(cli):  # noqa: F811
    response = assistant("", tool_calls=as_openai(OSLO))
    write("r.jsonl", [{"messages": [user("Hi")], "tools": TOOLS, "answer": "", "response": response}])
    cli("score r.jsonl --reward tool_calls")
    assert read("r.jsonl")[0]["reward"] == 0
