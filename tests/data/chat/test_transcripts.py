"""What --rollouts trains on, for each published transcript format."""

import json

import pytest
import torch

from nemo_aligner.data.nlp.in_words import responses_in_words
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.prompt_tokens import text_of_record
from nemo_aligner.data.nlp.rollout_file import RolloutFile
from nemo_aligner.data.rollout import Prompt
from nemo_aligner.errors import ConfigError
from nemo_aligner.generation.given_responses import GivenRollouts
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.targets import Targets
from tests.support.templates import END, TEMPLATES, ByteTokenizer

PARAMETERS = {"type": "object", "properties": {"lake": {"type": "string"}}, "required": ["lake"]}
FUNCTION = {"name": "depth", "description": "Sound a lake.", "parameters": PARAMETERS}
TOOLS = [{"type": "function", "function": FUNCTION}]
CALL = {"name": "depth", "arguments": {"lake": "Mjøsa"}}
JSON = json.dumps(CALL, ensure_ascii=False)
TAGGED = f"<tool_call>{JSON}</tool_call>"


def said(role, content, **others):
    return {"role": role, "content": content, **others}


def sharegpt(*turns):
    return [{"from": speaker, "value": text} for speaker, text in turns]


QUESTION, RESULT, ANSWER = said("user", "How deep?"), said("tool", "7 m"), said("assistant", "Seven.")
CALLING = said("assistant", "", tool_calls=[{"type": "function", "function": CALL}])
TURNS = [CALLING, RESULT, ANSWER]
AS_TEXT = {**CALL, "arguments": json.dumps(CALL["arguments"])}
OPENAI_TURNS = [
    said("assistant", None, tool_calls=[{"id": "call_a1", "type": "function", "function": AS_TEXT}]),
    {**RESULT, "tool_call_id": "call_a1"},
    ANSWER,
]
HERMES_TURNS = [("human", "How deep?"), ("gpt", TAGGED), ("tool", "<tool_response>\n7 m\n</tool_response>")]
FORMATS = {
    "OpenAI": {"messages": [QUESTION, *OPENAI_TURNS], "tools": TOOLS},
    "OpenAI legacy": {
        "messages": [QUESTION, said("assistant", None, function_call=AS_TEXT), said("function", "7 m"), ANSWER],
        "functions": [FUNCTION],
    },
    "Hermes": {"conversations": sharegpt(*HERMES_TURNS, ("gpt", "Seven.")), "tools": json.dumps(TOOLS)},
    "Hermes, tools in the system message": {
        "conversations": sharegpt(
            ("system", f"Use the <tools></tools> below.\n<tools>{TOOLS!r}</tools> Write <tool_call>...</tool_call>"),
            *HERMES_TURNS,
            ("gpt", "Seven."),
        )
    },
    "ShareGPT": {
        "conversations": sharegpt(
            ("human", "How deep?"), ("function_call", JSON), ("observation", "7 m"), ("gpt", "Seven.")
        ),
        "tools": json.dumps([FUNCTION]),
    },
    "Glaive": {
        "system": f"SYSTEM: You have these functions -\n{json.dumps(FUNCTION, indent=4)}\n",
        "chat": 'USER: How deep?\n\n\nASSISTANT: <functioncall> {"name": "depth", "arguments": \'{"lake": "Mjøsa"}\'} '
        "<|endoftext|>\n\n\nFUNCTION RESPONSE: 7 m\n\n\nASSISTANT: Seven. <|endoftext|>\n\n\n",
    },
    "TRL": {"prompt": [QUESTION], "completion": TURNS, "tools": TOOLS},
    "tau-bench": {"traj": [QUESTION, *OPENAI_TURNS, said("user", "###STOP###")], "reward": 1.0, "tools": TOOLS},
    "a table": {
        "messages": [
            {**QUESTION, "tool_calls": None},
            {**CALLING, "tool_calls": [{"function": {**CALL, "arguments": {"lake": "Mjøsa", "of_other_rows": None}}}]},
            *TURNS[1:],
        ],
        "tools": TOOLS,
    },
    "a run's log": {"record": {"messages": [QUESTION], "tools": TOOLS}, "messages": TURNS, "response": "Seven."},
    "generate": {
        "record": {"messages": [said("user", "")]},
        "opening": {"messages": [QUESTION], "tools": TOOLS},
        "messages": [said("assistant", TAGGED), said("user", "<tool_response>\n7 m\n</tool_response>"), ANSWER],
        "response": "Seven.",
    },
}
TOKENIZER = ByteTokenizer(TEMPLATES["Qwen2.5"])


@pytest.fixture
def path(tmp_path):
    return tmp_path / "chats.jsonl"


@pytest.fixture
def rollouts(path):
    def read(*lines, **form):
        path.write_text("".join(json.dumps(line) + "\n" for line in lines))
        records, given = list(RolloutFile(str(path), RecordForm(**form))), GivenRollouts(Targets(TOKENIZER), 10_000)
        prompts = [
            Prompt(torch.tensor([1]), record={**each, "text": text_of_record(each, TOKENIZER)}) for each in records
        ]
        return given.begin_rollouts([prompts], {prompt: Need(1, 1) for prompt in prompts}).step()

    return read


def trained(rollout):
    assert int(rollout.loss_mask().sum()) == rollout.num_sampled
    return [TOKENIZER.decode(rollout.response[start:end]).removesuffix(END) for start, end in rollout.own_parts]


@pytest.mark.parametrize("name", FORMATS)
def test_published_formats_give_the_templates_own_tokens(rollouts, name):
    (rollout,) = rollouts(FORMATS[name])
    expected = TOKENIZER.tokenizer.apply_chat_template([QUESTION, *TURNS], tools=TOOLS, tokenize=False)
    assert TOKENIZER.decode(rollout.tokens) == expected and trained(rollout) == [TAGGED, "Seven."]


def test_xlam(rollouts):
    parameters = {"lake": {"type": "str"}, "spots": {"type": "List[int], optional", "default": [1]}}
    tools = json.dumps([{**FUNCTION, "parameters": parameters}])
    (rollout,) = rollouts({"query": "How deep?", "answers": json.dumps([CALL, CALL]), "tools": tools})
    properties = {"lake": {"type": "string"}, "spots": {"type": "array", "default": [1]}}
    assert rollout.episode.tools[0]["function"]["parameters"] == {**PARAMETERS, "properties": properties}
    assert trained(rollout) == [TAGGED * 2]


LATER = [said("user", "And now?"), said("assistant", "Eight.")]
NULL_CALL = said("assistant", "", tool_calls=[{"name": "depth", "arguments": {"lake": None}}])


@pytest.mark.parametrize(
    ("messages", "assistant_turns", "expected"),
    [
        ([CALLING], "last", [TAGGED]),
        ([NULL_CALL], "last", [TAGGED.replace('"Mjøsa"', "null")]),
        ([said("assistant", "Wait."), CALLING, RESULT], "last", ["Wait." + TAGGED]),
        ([{**ANSWER, "reasoning_content": "Hm."}], "last", ["<think>\nHm.\n</think>\n\nSeven."]),
        ([*TURNS, *LATER], "last", ["Eight."]),
        ([*TURNS, *LATER], "all", [TAGGED, "Seven.", "Eight."]),
        ([{**CALLING, "weight": 0}, *TURNS[1:], *LATER], "last", ["Seven.", "Eight."]),
        ([*TURNS, LATER[0], {**LATER[1], "weight": 0}], "last", [TAGGED, "Seven."]),
    ],
)
def test_which_turns_are_trained(rollouts, messages, assistant_turns, expected):
    (rollout,) = rollouts({"messages": [QUESTION, *messages], "tools": TOOLS}, assistant_turns=assistant_turns)
    assert trained(rollout) == expected


def test_only_the_completion_is_trained(rollouts):
    (rollout,) = rollouts({"prompt": [QUESTION, CALLING, RESULT], "completion": [ANSWER], "tools": TOOLS})
    assert trained(rollout) == ["Seven."] and TAGGED in TOKENIZER.decode(rollout.before)


def test_the_number_of_trained_turns_is_reported(rollouts, path):
    rollouts({"messages": [QUESTION, *TURNS, *LATER], "tools": TOOLS})
    last, every = (responses_in_words(str(path), RecordForm(assistant_turns=which)) for which in ("last", "all"))
    assert "1 of 3 assistant turns and 0 of 1 tool calls (model.data.assistant_turns=all" in last
    assert every.endswith("3 of 3 assistant turns and 1 of 1 tool calls")


def test_lines_with_the_same_question_keep_their_own_tools(rollouts):
    other = [{"type": "function", "function": {**FUNCTION, "name": "width"}}]
    found = rollouts(*({"messages": [QUESTION, ANSWER], "tools": tools} for tools in (TOOLS, other)))
    assert [rollout.episode.tools for rollout in found] == [TOOLS, other]


MALFORMED = [said("assistant", "<tool_call>{</tool_call>"), RESULT, ANSWER]


@pytest.mark.parametrize(
    ("turns", "problem"),
    [
        (MALFORMED, "assistant turn 1 of the response cannot be trained on: it has a malformed tool call"),
        ([said("assistant", "", tool_calls=[{"function": {**CALL, "arguments": "{"}}])], "a tool call is malformed"),
        ([{**ANSWER, "weight": 0.5}], 'a message has "weight": 0.5'),
    ],
)
def test_a_supplied_transcript_that_cannot_be_trained_is_named(rollouts, turns, problem):
    with pytest.raises(ConfigError, match=rf"chats\.jsonl, line 2: {problem}"):
        rollouts(FORMATS["OpenAI"], {"messages": [QUESTION, *turns], "tools": TOOLS})


def test_a_sampled_transcript_that_cannot_be_trained_is_counted_and_skipped(rollouts):
    good, bad = rollouts(FORMATS["a run's log"], {**FORMATS["a run's log"], "messages": MALFORMED})
    assert (good.is_fit, bad.is_fit, bad.episode.num_bad_calls) == (True, False, 1)
