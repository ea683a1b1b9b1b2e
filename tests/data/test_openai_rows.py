"""OpenAI's data files: what a grader gets as `item`, and what SFT says of the parts that it does not train on."""

import pytest
from omegaconf import OmegaConf

from nemo_aligner.data.nlp.openai_rows import item_of
from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.data.nlp.prompt_records import RecordForm, with_prompt
from nemo_aligner.data.nlp.rollout_file import read_response
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.untrained_parts import warn_of_untrained_parts
from tests.support.sft import assistant, sft_rollouts, targets, user, write_rows
from tests.support.templates import TEMPLATES, ByteTokenizer

TOKENIZER = ByteTokenizer(TEMPLATES["Qwen2.5"])
FORM = RecordForm(keeps_originals=True)
CALL = {"id": "1", "type": "function", "function": {"name": "f", "arguments": '{"a":1}'}}
ROWS = [
    {"messages": [{"role": "developer", "content": "Be brief."}, user("Hi")], "target": 3, "text": "own", "no": None},
    {"messages": [user([{"type": "text", "text": "Hi"}]), assistant("Hello")], "test_list": ["assert 1"]},
    {"messages": [user("Hi"), assistant(None, tool_calls=[CALL]), {"role": "tool", "content": "2"}]},
    {"messages": [user("Hi")], "tools": [{"type": "function", "function": {"name": "f", "strict": None}}]},
]
PAIR = {
    "input": {"messages": [user("Late?"), assistant("EARLIER"), user("And now?")], "parallel_tool_calls": True},
    "preferred_output": [assistant("BETTER")],
    "non_preferred_output": [assistant("WORSE")],
}


@pytest.mark.parametrize("row", ROWS)
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_item_is_the_row_as_written(row, is_wrapped):
    form = RecordForm(system_prompt="Added.", response_format='{"type": "object"}', keeps_originals=True)
    record = with_prompt({"item": row} if is_wrapped else row, form)
    line = {"prompt_index": 0, "prompt": "rendered", "response": "x", "record": {**record, "text": "rendered"}}
    for again in (record, line["record"], with_prompt(record, form), read_response(line, FORM)[0]):
        assert item_of(again) == row and again["messages"] == record["messages"]
        assert "_as_written" not in user_columns(again)


def test_a_row_that_reading_leaves_unchanged_is_stored_once():
    row = {"messages": [user("Hi")], "reference_answer": "Hello"}
    assert with_prompt(row, FORM) == row


def test_the_item_of_a_scored_chat_lacks_the_response():
    record, _ = read_response({"messages": [user("Hi"), assistant("Hello")], "gold": 1}, FORM)
    assert item_of(record) == {"messages": [user("Hi")], "gold": 1}


@pytest.mark.parametrize("template", ["Reach {target}.", "Reach {item.target}."])
def test_rows_under_item_get_their_prompt_from_columns(template):
    record = with_prompt({"item": {"target": 9}}, RecordForm((("messages", template),), keeps_originals=True))
    assert record["messages"] == [user("Reach 9.")] and item_of(record) == {"target": 9}


def test_item_stays_a_column_beside_a_prompt():
    row = {"body": "Hi", "item": {"system": "metric"}}
    record = with_prompt(row, RecordForm((("messages", "body"),)))
    assert record == {"messages": [user("Hi")], "item": {"system": "metric"}}


@pytest.mark.parametrize("columns", [None, {"messages": "input.messages"}])
@pytest.mark.parametrize("data_impl", ["rollouts", "jsonl"])
def test_sft_learns_the_preferred_output(tmp_path, columns, data_impl):
    assert targets(TOKENIZER, tmp_path, [PAIR], data_impl, columns=columns) == ["BETTER<|e|>"]


@pytest.mark.parametrize("answer", [[None], [{"role": "assistant"}], {"role": "assistant", "answer": "BETTER"}])
def test_a_preferred_output_without_content_is_an_error(tmp_path, answer):
    with pytest.raises(ConfigError, match=r"line 1.*neither content nor tool_calls"):
        targets(TOKENIZER, tmp_path, [{**PAIR, "preferred_output": answer}])


@pytest.mark.parametrize("columns", [None, {"messages": "input.messages", "response": "preferred_output"}])
@pytest.mark.parametrize("key", ["text", "value"])
@pytest.mark.parametrize("as_list", [True, False])
def test_a_preferred_answer_may_have_its_text_under_another_key(tmp_path, columns, key, as_list):
    message = {"role": "assistant", key: "BETTER"}
    row = {**PAIR, "preferred_output": [message] if as_list else message}
    assert targets(TOKENIZER, tmp_path, [row], columns=columns) == ["BETTER<|e|>"]


@pytest.mark.parametrize(
    ("row", "columns"),
    [
        ({**PAIR, "preferred_output": None}, ()),
        ({**PAIR, "preferred_output": None}, (("messages", "input.messages"), ("response", "preferred_output"))),
        ({**PAIR, "preferred_output": None}, (("messages", "input.messages"),)),
        ({"messages": PAIR["input"]["messages"], "mine": None}, (("response", "mine"),)),
        ({"messages": PAIR["input"]["messages"][:2], "mine": None}, (("response", "mine"),)),
        ({"messages": PAIR["input"]["messages"], "response": None}, ()),
        ({"messages": PAIR["input"]["messages"], "output": None}, ()),
        ({**ROWS[2], "response": None}, ()),
    ],
)
@pytest.mark.parametrize("is_sft", [True, False])
def test_an_earlier_turn_does_not_replace_a_null_response(row, columns, is_sft):
    assert read_response(row, RecordForm(columns), may_be_answer=is_sft)[1]["response"] is None


def test_sft_keeps_a_long_prompt_whose_answer_fits(tmp_path):
    rows = [{"messages": [user("x" * 70_000), assistant("ok")]}]
    assert targets(TOKENIZER, tmp_path, rows) == ["ok<|e|>"]


def test_an_empty_preferred_output_is_an_error(tmp_path):
    with pytest.raises(ConfigError, match=r"line 1.*preferred_output is empty"):
        targets(TOKENIZER, tmp_path, [{**PAIR, "preferred_output": []}])


@pytest.mark.parametrize("columns", [(), (("messages", "input.messages"),)])
@pytest.mark.parametrize("answer", [[{"role": "assistant"}], {"role": "assistant", "text": "BETTER"}])
def test_the_prompt_of_a_pair_is_read_whatever_its_answer(answer, columns):
    record = with_prompt({**PAIR, "preferred_output": answer}, RecordForm(columns, keeps_originals=True))
    assert record["messages"] == PAIR["input"]["messages"]


def test_sft_leaves_out_answers_that_break_the_schema(tmp_path):
    rows = [{"messages": [user(answer), assistant(answer)]} for answer in ("1", "one")]
    rollouts = sft_rollouts(TOKENIZER, tmp_path, rows, response_format='{"type": "number"}')
    assert [rollout.is_fit for rollout in rollouts] == [True, False]
    rows = [{"messages": chat("a", first, "b", "2")} for first in ("1", "one")]
    rollouts = sft_rollouts(TOKENIZER, tmp_path, rows, response_format='{"type": "number"}', assistant_turns="all")
    assert [rollout.is_fit for rollout in rollouts] == [True, False]
    with pytest.raises(ConfigError, match="no response satisfies the response format"):
        sft_rollouts(TOKENIZER, tmp_path, rows, response_format='{"type": "object"}')


def test_a_preference_pair_keeps_its_history_and_its_columns(tmp_path):
    assert targets(TOKENIZER, tmp_path, [PAIR], assistant_turns="all") == ["BETTER<|e|>"]
    assert item_of(with_prompt(PAIR, FORM)) == PAIR


def chat(*texts):
    return [(user, assistant)[place % 2](text) for place, text in enumerate(texts)]


@pytest.mark.parametrize(
    ("rows", "data", "expected"),
    [
        ([{"messages": chat(*"abcdef")}], {}, "leaves out 2 of 3 assistant turns"),
        ([{"messages": chat(*"abcd")}], {"data_impl": "jsonl"}, "every_turn=True trains on every turn"),
        ([{"messages": chat(*"abcd")}], {"data_impl": "jsonl", "every_turn": True}, None),
        ([{"messages": chat(*"abcd")}], {"assistant_turns": "all"}, None),
        ([{"messages": [*chat(*"abc"), assistant("d", weight=1)]}], {}, None),
        ([{"messages": chat(*"abcd"), "reward": 1}], {}, None),
        ([{"prompt": chat(*"abc"), "completion": [assistant("d")]}], {}, None),
        ([{"messages": [assistant("Welcome"), *chat(*"ab")]}], {}, "before the first user message"),
        ([{"messages": chat(*"abc")}], {}, "1 messages that follow"),
        ([{"messages": [{**user("a"), "name": "x"}, assistant("b", refusal=None)]}], {}, "keys of messages: name (1);"),
        ([{"messages": chat("a", answer), "reward": len(answer)} for answer in ("x", "xy")], {}, None),
        ([PAIR], {}, "this is not DPO"),
    ],
)
def test_warning_of_untrained_parts(tmp_path, log_lines, rows, data, expected):
    data = {"data_impl": "rollouts", "data_prefix": [write_rows(tmp_path, rows)], **data}
    warn_of_untrained_parts(OmegaConf.create({"data": data, "rs": {"top_n_rollouts": 1}}), TOKENIZER)
    assert len(log_lines) == (expected is not None) and (expected or "") in "".join(log_lines)
