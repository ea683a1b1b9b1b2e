"""`--every-turn` makes a prompt of each assistant turn, and keeps a conversation on one side of the split."""

import json
import pickle

import datasets
import pytest
from omegaconf import OmegaConf

from nemo_aligner.common.log import log
from nemo_aligner.data.nlp.held_out import split_files
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompts import PromptFile
from nemo_aligner.data.nlp.reference_calls import needs_call, reference_calls
from nemo_aligner.errors import ConfigError
from nemo_aligner.monitoring.report.run_files import rollout_table
from nemo_aligner.monitoring.report.scores import in_numbers
from nemo_aligner.rewards.graders.json_values import ToolCalls
from nemo_aligner.run.call_warnings import warn_of_few_calls, warn_of_unmatched_types, without_needless_advice
from tests.support.files import write
from tests.support.weather_calls import OSLO, TOOLS

CALL = json.dumps(OSLO)
RESULT, REPLY = {"role": "tool", "content": "3"}, {"role": "assistant", "content": "It is 3."}
CALLING = {"role": "assistant", "content": "One moment.", "tool_calls": [{"type": "function", "function": OSLO}]}


def user(text="Well?"):
    return {"role": "user", "content": text}


def sharegpt(*pairs):
    return [{"from": name, "value": value} for name, value in pairs]


def saved(folder, rows):
    write(folder / "rows.jsonl", rows)
    return str(folder / "rows.jsonl")


def opened(folder, rows, **settings):
    return PromptFile(saved(folder, rows), form(**settings))


def form(every_turn=True, **settings):
    return RecordForm(every_turn=every_turn, keeps_originals=True, **settings)


def conversations(count):
    return [{"messages": [user(f"Day {day}?"), CALLING, RESULT, REPLY], "tools": TOOLS} for day in range(count)]


LAYOUTS = {
    "openai": {"messages": [user(), CALLING, RESULT, REPLY], "tools": TOOLS},
    "unanswered end": {"messages": [user(), CALLING, RESULT, REPLY, user("Thanks.")], "tools": TOOLS},
    "reference column": {"messages": [user(), CALLING, RESULT], "tools": TOOLS, "answer": [], "response": "It is 3."},
    "completion": {"prompt": [user()], "completion": [CALLING, RESULT, REPLY], "tools": TOOLS},
    "sharegpt": {
        "conversations": sharegpt(
            ("human", "Well?"), ("function_call", CALL), ("observation", "3"), ("gpt", "It is 3.")
        ),
        "tools": json.dumps([TOOLS[0]["function"]]),
    },
    "hermes": {
        "conversations": sharegpt(
            ("system", f"You are a function calling AI. <tools>{json.dumps(TOOLS)}</tools>"),
            ("human", "Well?"),
            ("gpt", f"<tool_call>\n{CALL}\n</tool_call>"),
            ("tool", "<tool_response>\n3\n</tool_response>"),
            ("gpt", "It is 3."),
        )
    },
    "glaive": {
        "system": f"SYSTEM: Use this. {json.dumps(TOOLS[0]['function'])}",
        "chat": f"USER: Well?\nASSISTANT: <functioncall> {CALL}\nFUNCTION RESPONSE: 3\nASSISTANT: It is 3.",
    },
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_turn_is_a_prompt_with_its_reference_and_target(tmp_path, layout):
    file = opened(tmp_path, [LAYOUTS[layout]])
    first, second = file
    assert first["messages"] == [user()]
    assert [each["role"] for each in second["messages"]] == ["user", "assistant", "tool"]
    assert first["tools"] == second["tools"] == TOOLS
    assert [{"name": call.name, "arguments": call.arguments} for call in reference_calls(first)] == [OSLO]
    assert reference_calls(second) == []
    assert file.answer(0)["tool_calls"][0]["function"] == OSLO
    assert file.answer(1) == REPLY


def test_parquet_gives_the_same_prompts(tmp_path):
    datasets.Dataset.from_list(conversations(2), on_mixed_types="use_json").to_parquet(tmp_path / "rows.parquet")
    table, lines = PromptFile(str(tmp_path / "rows.parquet"), form()), opened(tmp_path, conversations(2))
    assert list(table) == list(lines)


def test_mapped_columns_are_applied_once_and_other_columns_reach_every_turn(tmp_path):
    row = {"log": {"turns": [user(), REPLY, user("And?"), REPLY]}, "topic": "rain", "final": "3"}
    first, second = opened(tmp_path, [row], columns=(("messages", "log.turns"), ("answer", "final")))
    assert (len(first["messages"]), first["answer"], first["topic"]) == (1, "It is 3.", "rain")
    assert (len(second["messages"]), second["answer"], second["topic"]) == (3, "3", "rain")


def test_greetings_and_turns_of_weight_zero_are_only_context(tmp_path):
    chat = [REPLY, user("a"), {**REPLY, "weight": 0}, user("b"), REPLY]
    (only,) = opened(tmp_path, [{"messages": chat}])
    assert [each["content"] for each in only["messages"]] == ["It is 3.", "a", "It is 3.", "b"]


def test_rows_without_turns_are_read_as_without_the_flag(tmp_path):
    rows = [{"question": "2 + 2?", "choices": ["3", "4"], "answer": 0}, {"text": "1 +", "answer": "1"}]
    assert list(opened(tmp_path, rows)) == list(opened(tmp_path, rows, every_turn=False))


def test_an_empty_answer_cell_does_not_hide_a_closing_call(tmp_path):
    row = {"messages": [user(), {**CALLING, "content": ""}], "tools": TOOLS, "answer": ""}
    assert list(map(needs_call, opened(tmp_path, [row]))) == [True]


@pytest.mark.parametrize("columns", [{"tools": [{"name": "saw", "parameters": "sharp"}]}, {"answer": "[" * 3000}])
def test_other_data_is_no_reference_for_calls(columns):
    assert needs_call({"text": "Which?", "answer": "saw", **columns}) is None


def test_places_name_the_line_and_the_turn(tmp_path):
    file = pickle.loads(pickle.dumps(opened(tmp_path, conversations(3))))
    assert (len(file), file.file_row(3), file[-1]["messages"][0]) == (6, 1, user("Day 2?"))
    assert file.place(3).endswith("line 2, prompt 2 of the conversation")
    with pytest.raises(ConfigError, match=r"line 2: .* is not a chat message"):
        opened(tmp_path, [*conversations(1), {"messages": [user(), 5]}])


def test_saved_prompts_are_not_split_again(tmp_path):
    records = list(opened(tmp_path, conversations(2)))
    again = list(opened(tmp_path, records))
    assert [each["messages"] for each in again] == [each["messages"] for each in records]
    assert list(map(needs_call, again)) == [True, False, True, False]


@pytest.mark.parametrize(("held_out", "shares", "expected"), [(7, None, 8), (None, "75,25,0", 10)])
def test_a_conversation_stays_on_one_side(tmp_path, held_out, shares, expected):
    file = opened(tmp_path, conversations(21))
    ((train, validation, _),) = split_files([file], OmegaConf.create({"held_out": held_out}), shares)
    assert (len(train), len(validation)) == (42 - expected, expected)
    assert set(map(file.file_row, train)).isdisjoint(map(file.file_row, validation))


def test_conversations_that_begin_alike_are_still_split(tmp_path):
    file = opened(tmp_path, [{"messages": [user("Hi"), REPLY, user(f"Day {day}?"), REPLY]} for day in range(10)])
    ((train, validation, _),) = split_files([file], OmegaConf.create({"held_out": 3}), None)
    assert (len(train), len(validation)) == (8, 3)
    assert all(len(file[row]["messages"]) == 3 for row in train)  # the greeting is a validation prompt


def test_whole_conversations_are_refused_unless_every_turn_is_read(tmp_path, caplog):
    path = saved(tmp_path, conversations(12))
    warn_of_few_calls([path], form())
    assert not caplog.text
    with pytest.raises(ConfigError, match=r"0 of 12 references have .* 12 have calls in earlier turns; --every-turn"):
        warn_of_few_calls([path], form(every_turn=False))


def test_a_reference_of_another_type_than_its_schema_gets_a_warning(tmp_path, caplog):
    rows = [{"question": "?", "tools": TOOLS, "answer": [{**OSLO, "arguments": {"city": x}}]} for x in ("Oslo", 7)]
    warn_of_unmatched_types([saved(tmp_path, rows)], form(every_turn=False))
    assert "line 2: no response can match the argument 'city'; 1 of 2 checked rows" in caplog.text


@pytest.mark.parametrize("has_warm_up", [False, True])
def test_a_run_with_a_warm_up_is_not_advised_to_add_one(caplog, has_warm_up):
    advice = ToolCalls().advice("<tool_call>{", {"answer": [OSLO], "tools": TOOLS})
    with without_needless_advice(has_warm_up):
        log.warning(advice)
        log.warning("another")
    log.warning(advice)
    assert caplog.messages == [*[advice] * (not has_warm_up), "another", advice]


def test_a_model_that_never_calls_scores_zero_where_a_call_is_needed(tmp_path):
    lines = [
        {"prompt_index": index, "prompt": "", "response": "No.", "reward": index % 2, "record": record}
        for index, record in enumerate(opened(tmp_path, conversations(3)))
    ]
    table = rollout_table([saved(tmp_path, [{**x, "finished": True, "num_tokens": 2} for x in lines])])
    scores = in_numbers({"model": table}, "difference")["model"]
    assert [scores[f"reward{kind}"] for kind in ("", ", call needed", ", no call needed")] == [0.5, 0, 1]


@pytest.mark.parametrize("reply", ["42", '{"name": "Ann", "age": 3}', "[1, 2]"])
def test_a_reply_that_is_json_needs_no_call(tmp_path, reply):
    (record,) = opened(tmp_path, [{"messages": [user(), {"role": "assistant", "content": reply}], "tools": TOOLS}])
    assert reference_calls(record) == []


@pytest.mark.parametrize(
    "reply", ['[Get Weather(city="Oslo")]', "[Get Time()]", '<invoke name="time">', '{"use": "weather"}']
)
def test_a_call_in_another_notation_is_refused(tmp_path, reply):
    (record,) = opened(tmp_path, [{"messages": [user(), {"role": "assistant", "content": reply}], "tools": TOOLS}])
    with pytest.raises(ValueError, match="is not a list of tool calls"):
        reference_calls(record)
