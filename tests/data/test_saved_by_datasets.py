"""Rows give the same prompts, references and targets in each format that `datasets` writes."""

import json

import datasets
import pytest
from datasets import Features, Json, List, Value

from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.nlp.prompt_records import PROMPT_KEYS, RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.nlp.reference_calls import reference_calls, without_null_arguments
from nemo_aligner.errors import ConfigError
from tests.support.files import write

CALLS = [{"name": "weather", "arguments": {"city": "007"}}, {"name": "time", "arguments": {"zone": [1, 2]}}]
FUNCTIONS = [
    {"name": name, "description": "Looks it up.", "parameters": {"type": "object", "properties": {key: {"type": kind}}}}
    for name, key, kind in (("weather", "city", "string"), ("time", "zone", "array"))
]
TOOLS = [{"type": "function", "function": each} for each in FUNCTIONS]
USER = {"role": "user", "content": "Well?"}
TEXT = Value("string")


def calling(call, **more):
    return {"role": "assistant", "tool_calls": [{"id": "call1", "type": "function", "function": call}], **more}


def turn(name, value):
    return {"from": name, "value": value}


LAYOUTS = {
    "answer": lambda call: {"question": "Well?", "tools": TOOLS, "answer": [call]},
    "openai": lambda call: {"messages": [USER, calling(call)], "tools": TOOLS},
    "text arguments": lambda call: {
        "messages": [USER, calling({**call, "arguments": json.dumps(call["arguments"])}, content="")], "tools": TOOLS
    },
    "whole chat": lambda call: {
        "messages": [USER, calling(call), {"role": "tool", "tool_call_id": "call1", "content": "3"},
                     {"role": "assistant", "content": "It is 3."}],
        "tools": TOOLS,
    },
    "completion": lambda call: {"prompt": [USER], "completion": [calling(call)], "tools": TOOLS},
    "legacy": lambda call: {"messages": [USER, {"role": "assistant", "function_call": call}], "functions": FUNCTIONS},
    "xlam": lambda call: {"query": "Well?", "tools": FUNCTIONS, "answers": [call]},
    "sharegpt": lambda call: {
        "conversations": [turn("human", "Well?"), turn("function_call", json.dumps(call))], "tools": FUNCTIONS
    },
}  # fmt: skip


def as_json(value):
    return Value("string") if isinstance(value, str) else List(Json()) if isinstance(value, list) else Json()


STORAGE = {
    "filled with nulls": lambda rows: datasets.Dataset.from_list(rows),
    "json where irregular": lambda rows: datasets.Dataset.from_list(rows, on_mixed_types="use_json"),
    "lists of json": lambda rows: datasets.Dataset.from_list(
        rows, Features({k: as_json(x) for k, x in rows[0].items()})
    ),
}


def understood(path):
    file = PromptFile(str(path), RecordForm(keeps_originals=True))
    return [
        ({key: record.get(key) for key in PROMPT_KEYS}, without_null_arguments(reference_calls(record)), file.answer(n))
        for n, record in enumerate(file)
    ]


@pytest.mark.parametrize("storage", STORAGE)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_tables_are_read_as_json_lines_are(layout, storage, tmp_path, request):
    if (layout, storage) == ("completion", "filled with nulls"):
        reason = "nothing in a lone message shows that its null arguments were filled in, so the target keeps them"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True))
    write(tmp_path / "rows.jsonl", rows := [LAYOUTS[layout](call) for call in CALLS])
    (dataset := STORAGE[storage](rows)).to_parquet(tmp_path / "rows.parquet")
    dataset.save_to_disk(tmp_path / "saved")
    if (layout, storage) == ("completion", "json where irregular"):  # only the arguments are JSON, and stay its text
        as_text = [{**call, "arguments": json.dumps(call["arguments"], separators=(",", ":"))} for call in CALLS]
        rows = [LAYOUTS[layout](call) for call in as_text]
    for name in ("rows.parquet", "saved"):
        assert understood(tmp_path / name) == understood(tmp_path / "rows.jsonl")
        assert storage == "filled with nulls" or list(RecordFile(str(tmp_path / name))) == rows


def messages_of(path):
    return next(iter(PromptFile(str(path), RecordForm())))["messages"]


def stored(messages, message_type, path):
    datasets.Dataset.from_list([{"messages": messages}], Features(messages=List(message_type))).to_parquet(path)
    return path


@pytest.mark.parametrize("storage", ["JSON Lines", "messages as JSON", "arguments as JSON"])
def test_a_null_argument_that_no_table_filled_in_is_kept(storage, tmp_path):
    call = {"name": "weather", "arguments": {"city": None}}
    user = {**USER, "function_call": None}
    messages = [user, {"role": "assistant", "content": "", "function_call": call}, user]
    if storage == "JSON Lines":
        write(path := tmp_path / "rows.jsonl", [{"messages": messages}])
    else:
        struct = {"role": TEXT, "content": TEXT, "function_call": {"name": TEXT, "arguments": Json()}}
        path = stored(messages, Json() if storage == "messages as JSON" else struct, tmp_path / "rows.parquet")
    assert messages_of(path)[1]["tool_calls"][0]["function"] == call


@pytest.mark.parametrize(("role", "key"), [("role", "content"), ("from", "value"), ("from", "text")])
@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ({"city": "Oslo"}, '{"city":"Oslo"}'),
        ([{"city": "Oslo"}], '[{"city":"Oslo"}]'),
        ([{"text": "Oslo", "label": "LOC"}], '[{"text":"Oslo","label":"LOC"}]'),
        ([{"type": "LOC", "text": "Oslo"}], '[{"type":"LOC","text":"Oslo"}]'),
        ([{"type": "text", "text": "Oslo", "box": 1}], '[{"type":"text","text":"Oslo","box":1}]'),
        ([{"value": 1}], '[{"value":1}]'),
        ([], "[]"),
        ([{"text": "Well?"}], "Well?"),
        (7, "7"),
        ("Well?", "Well?"),
        ([{"type": "text", "text": "Well?"}], "Well?"),
    ],
)
def test_data_as_a_messages_content_is_read_as_its_json_text(content, expected, role, key, tmp_path):
    path = stored([{role: "user", key: content}], {role: Value("string"), key: Json()}, tmp_path / "rows.parquet")
    assert messages_of(path) == [{"role": "user", "content": expected}]


WITH_NULL = {"name": "weather", "arguments": {"city": None}}


@pytest.mark.parametrize(
    ("messages", "message_type"),
    [
        (
            [turn("human", "Well?"), turn("function_call", WITH_NULL), turn("observation", {"rain": None})],
            {"from": TEXT, "value": Json()},
        ),
        (
            [USER, {"role": "assistant", "tool_calls": [WITH_NULL]}, {"role": "tool", "content": {"rain": None}}],
            {"role": TEXT, "content": Json(), "tool_calls": List({"name": TEXT, "arguments": Json()})},
        ),
    ],
)
def test_calls_and_results_keep_the_nulls_within_json_text(messages, message_type, tmp_path):
    _, call, result = messages_of(stored(messages, message_type, tmp_path / "rows.parquet"))
    assert call["tool_calls"][0]["function"] == WITH_NULL
    assert json.loads(result["content"]) == {"rain": None}


@pytest.mark.parametrize(
    ("chat", "chat_type"),
    [
        ([{"human": "Well?", "assistant": {"a": 1}}], List({"human": TEXT, "assistant": Json()})),
        (
            {"role": ["user", "assistant"], "content": ["Well?", {"a": 1}]},
            {"role": List(TEXT), "content": List(Json())},
        ),
    ],
    ids=["pairs", "columns"],
)
def test_data_is_json_text_in_the_other_layouts_of_a_chat(chat, chat_type, tmp_path):
    datasets.Dataset.from_list([{"messages": chat}], Features(messages=chat_type)).to_parquet(tmp_path / "rows.parquet")
    assert next(iter(PromptFile(str(tmp_path / "rows.parquet"), RecordForm())))["answer"] == '{"a":1}'


def test_parts_that_cannot_be_used_are_refused(tmp_path):
    messages = [{"role": "user", "content": [{"type": "tool_result", "content": "3"}]}]
    with pytest.raises(ConfigError, match=r"parts of type \['tool_result'\]"):
        messages_of(stored(messages, {"role": TEXT, "content": Json()}, tmp_path / "rows.parquet"))


def test_a_schema_with_the_keys_of_a_message_is_decoded(tmp_path):
    rows = [{"properties": {"role": {"type": "string"}, "content": {"type": "string"}}}]
    features = Features(properties={"role": {"type": TEXT}, "content": Json()})
    datasets.Dataset.from_list(rows, features).to_parquet(tmp_path / "rows.parquet")
    assert list(RecordFile(str(tmp_path / "rows.parquet"))) == rows


def test_other_data_under_the_keys_of_a_message_is_decoded(tmp_path):
    rows = [
        {"payment": {"from": "Oslo", "to": "Bergen", "value": {"NOK": 3}}, "log": {"function_call": {"error": None}}}
    ]
    features = Features(payment={"from": TEXT, "to": TEXT, "value": Json()}, log={"function_call": {"error": TEXT}})
    datasets.Dataset.from_list(rows, features).to_parquet(tmp_path / "rows.parquet")
    assert list(RecordFile(str(tmp_path / "rows.parquet"))) == rows
