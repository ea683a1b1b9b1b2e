"""Selects the parts of a row that a model reads or learns, by reading the row as a job does.

All functions take a question, a chat or a dict of columns, and raise ValueError if they cannot read it.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from nemo_aligner.chat.messages import tools_of
from nemo_aligner.chat.reasoning import REASONING_KEYS
from nemo_aligner.data.nlp.prompt_records import RecordForm, read
from nemo_aligner.data.nlp.rollout_file import read_response
from nemo_aligner.data.nlp.sft_answers import answer_to_learn, calls_to_learn
from nemo_aligner.labels import label_column

# The standard keys of a message, apart from its tool calls.
_MESSAGE_KEYS = ("role", "name", "content", "tool_call_id", *REASONING_KEYS)


def inputs_of_prompt(row: Any, form: RecordForm) -> list:
    """Return a row's prompt, tools and template variables."""
    return _prompt_of(read(as_columns(row), form)[0])


def inputs_of_sft_prompt(row: Any, form: RecordForm) -> list:
    """Return the inputs of a row's prompt, and its reference answer as SFT learns it."""
    record, reading = read(as_columns(row), form)
    try:
        target = calls_to_learn(record, reading) or answer_to_learn(record, reading, form)
    except ValueError:  # a classifier learns its label instead; any other job reports the error
        target = {"content": record.get(label_column(record))}
    return [_prompt_of(record), _rendered_parts([target])]


def inputs_of_rollout(row: Any, form: RecordForm) -> list:
    """Return the prompt and the response, with its reasoning and its turns, of a row to train on."""
    record, rollout = read_response(as_columns(row), form, may_be_answer=True)
    response = [rollout["response"], rollout.get("reasoning_content"), _rendered_parts(rollout.get("messages", ()))]
    return [_prompt_of(record), *response]


def response_to_score(row: Any, form: RecordForm) -> str | None:
    """Return the response of a row to score. The prompt is left out, because only rewards get it."""
    return read_response(as_columns(row), form)[1]["response"]


def as_columns(row: Any) -> dict:
    """Return a row as a dict of columns. A question or a chat becomes the column `prompt`."""
    return row if isinstance(row, dict) else {"prompt": row}


def _prompt_of(record: Mapping[str, Any]) -> list:
    prompt = _rendered_parts(record["messages"]) if "messages" in record else record["text"]
    return [prompt, tools_of(record), record.get("chat_template_kwargs")]


def _rendered_parts(messages: Sequence[Mapping[str, Any]]) -> list:
    calls = [call for message in messages for call in message.get("tool_calls") or ()]
    functions = [call.get("function", call) if isinstance(call, dict) else call for call in calls]
    return [*functions, *(message.get(key) for message in messages for key in _MESSAGE_KEYS)]
