"""No row is lost, and no target is cut."""

import json
import re

import pytest
import yaml

from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.scored_file import ResponseFile
from tests.support.sft import assistant, targets, user, write_rows
from tests.support.templates import END, TEMPLATES, ByteTokenizer

TOKENIZER = ByteTokenizer(TEMPLATES["SmolLM2"])
DATA = [
    [{"name": "Ana"}, {"name": "Bén"}],
    [{"text": "Ana", "type": "PERSON"}],
    [{"name": "Ana", "role": "agent"}],
    [["Ana", "PERSON"], ["Oslo", "PLACE"]],
    [],
    {"question": "Why?", "answer": "So."},
    {"subject": "Hi", "body": "Dear Ana"},
    {"question": "Which?", "choices": [{"label": "A", "text": "One"}]},
    {"error": "none", "total": 3},
    {"names": ["Ana"], "places": ["Oslo"]},
    [{"type": "text", "text": "Title", "bbox": [1, 2]}],
    [{"content": "flour", "weight": 200}, {"content": "milk", "weight": 1}],
    {"message": {"content": "hello"}, "code": 3},
    {"question": "Which?", "choices": [{"text": "a"}, {"text": "b"}]},
    {"from": "user", "to": "savings", "value": 30},
    [{"type": "message", "text": "hi", "to": "Ben"}],
    {"error": "missing semicolon", "type": "syntax"},
    0,
    2.5,
    False,
]


@pytest.mark.parametrize("value", DATA, ids=json.dumps)
@pytest.mark.parametrize("column", ["response", "completion", "output", "solution", "answer"])
@pytest.mark.parametrize("data_impl", ["rollouts", "jsonl"])
@pytest.mark.parametrize("prompt", [{"question": "?"}, {"messages": [user("?")]}], ids=["question", "chat"])
def test_data_is_learned_whole_as_json(value, column, data_impl, prompt, tmp_path):
    expected = json.dumps(value, ensure_ascii=False) + END
    assert targets(TOKENIZER, tmp_path, [{**prompt, column: value}], data_impl) == [expected]


@pytest.mark.parametrize(
    ("column", "value", "part"),
    [
        ("answer", ["Ana", "Ben"], "Ana"),
        ("targets", [3, 4], "3"),
        ("response", ["Ana", "Ben"], "Ana"),
        ("answers", {"text": ["Ana", "Ben"], "answer_start": [0, 8]}, "Ana"),
        ("response", {"title": "Hi", "content": "Dear Ana"}, "Dear Ana"),
    ],
)
@pytest.mark.parametrize("data_impl", ["rollouts", "jsonl"])
def test_the_advice_for_an_ambiguous_target_works(column, value, part, data_impl, tmp_path):
    rows = [{"question": "?", column: value}]
    with pytest.raises(ConfigError, match=rf'0\.jsonl, line 1: "{column}" is an? (list|object)') as caught:
        targets(TOKENIZER, tmp_path, rows, data_impl)
    advice = map(yaml.safe_load, re.findall(r"--columns '(.*?)'", str(caught.value)))
    found = [targets(TOKENIZER, tmp_path, rows, data_impl, columns=columns) for columns in advice]
    assert found == [[json.dumps(value) + END], [part + END]]


@pytest.mark.parametrize(
    "columns",
    [
        {"response": "3", "reasoning_content": "Hm."},
        {"output": [assistant("3", reasoning_content="Hm.")]},
        {"response": {"choices": [{"message": assistant("3", reasoning="Hm.")}]}},
        {"messages": [user("?"), assistant("3", thinking="Hm.")]},
    ],
)
@pytest.mark.parametrize("data_impl", ["rollouts", "jsonl"])
def test_reasoning_is_learned_from_any_place(columns, data_impl, tmp_path):
    assert targets(TOKENIZER, tmp_path, [{"question": "?", **columns}], data_impl) == [
        f"<think>\nHm.\n</think>\n\n3{END}"
    ]


CALL = assistant("", tool_calls=[{"name": "add", "arguments": {}}])


def test_the_warm_up_refuses_a_completion_that_it_would_cut(tmp_path):
    row = {"prompt": [user("?")], "completion": [CALL, {"role": "tool", "content": "3"}, assistant("3")]}
    with pytest.raises(ConfigError, match=r"line 1: .* several turns.* --rollouts"):
        targets(TOKENIZER, tmp_path, [row], "jsonl")


@pytest.mark.parametrize("value", [[{"role": "customer", "content": "Hi"}, assistant("Yes?")], {"error": "not found"}])
@pytest.mark.parametrize("data_impl", ["rollouts", "jsonl"])
def test_data_that_looks_like_a_chat_or_a_failure_is_not_cut(value, data_impl, tmp_path):
    rows, columns = [{"question": "?", "output": value}], {"response": "{output}"}
    with pytest.raises(ConfigError, match=re.escape("""--columns '{response: "{output}"}'""")):
        targets(TOKENIZER, tmp_path, rows, data_impl)
    assert targets(TOKENIZER, tmp_path, rows, data_impl, columns=columns) == [json.dumps(value) + END]


def test_the_warm_up_never_learns_a_turn_of_weight_0(tmp_path):
    row = {"messages": [user("?"), assistant("Good."), user("??"), assistant("Bad.", weight=0)]}
    with pytest.raises(ConfigError, match=r'line 1: the last answer has "weight": 0.* --rollouts'):
        targets(TOKENIZER, tmp_path, [row], "jsonl")


def chat(question="?", result=None, answer="3", first="Hello.", **more):
    tool = [CALL, {"role": "tool", "content": result}] if result else []
    return {"messages": [user("Hi"), assistant(first, weight=1), user(question), *tool, assistant(answer)], **more}


def sampled(reply):
    turns = [assistant("Hello."), user(reply), assistant("3")]
    return {"prompt_index": 0, "record": {"messages": [user("Hi")]}, "response": "3", "messages": turns, "reward": 1}


@pytest.mark.parametrize(
    ("rows", "sizes"),
    [
        ([chat("a"), chat("b"), chat("a", answer="4")], [2, 1]),
        ([chat("a", reward=1), chat("b", reward=1)], [1, 1]),
        ([chat(result="1"), chat(result="2")], [1, 1]),
        ([chat(first="Hi."), chat(first="Yes?")], [1, 1]),
        ([chat(result="1", reward=0), chat(result="2", reward=1)], [2]),
        ([sampled("Higher."), sampled("Lower.")], [2]),
    ],
    ids=["questions", "scored questions", "results", "earlier answers", "scored attempts", "sampled episodes"],
)
def test_which_conversations_are_alternatives(rows, sizes, tmp_path):
    path = write_rows(tmp_path, rows)
    assert [len(record["rollouts"]) for record in RolloutFile(path, RecordForm())] == sizes
    if "reward" in rows[0]:  # as `generate FILE` selects from them
        assert list(map(len, ResponseFile(path, RecordForm()).groups())) == sizes
