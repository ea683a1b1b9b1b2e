"""Selects the parts of a row that a model reads or learns, by reading the row as a job does.

All functions take a question, a chat or a dict of columns, and raise ValueError if they cannot read it.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from nemo_aligner.chat.reasoning import REASONING_KEYS
from nemo_aligner.data.nlp.prompt_records import PROMPT_KEYS, RecordForm, read
from nemo_aligner.data.nlp.rollout_file import read_response

# A message can have other keys, which chat templates ignore.
_MESSAGE_KEYS = ("role", "name", "content", "tool_calls", "tool_call_id", *REASONING_KEYS)


def inputs_of_prompt(row: Any, form: RecordForm) -> list:
    """Return a row's prompt, tools and template variables, and the assistant's messages that end its chat."""
    record, reading = read(_as_columns(row), form)
    return [_prompt_of(record), _rendered_parts(reading.last_messages)]


def inputs_of_rollout(row: Any, form: RecordForm) -> list:
    """Return the prompt and the response, with its reasoning and its turns, of a row to train on."""
    record, rollout = read_response(_as_columns(row), form, may_be_answer=True)
    response = [rollout["response"], rollout.get("reasoning_content"), _rendered_parts(rollout.get("messages", ()))]
    return [_prompt_of(record), *response]


def response_to_score(row: Any, form: RecordForm) -> str | None:
    """Return the response of a row to score. The prompt is left out, because only rewards get it."""
    return read_response(_as_columns(row), form)[1]["response"]


def _as_columns(row: Any) -> dict:
    return row if isinstance(row, dict) else {"prompt": row}


def _prompt_of(record: Mapping[str, Any]) -> list:
    return [_rendered_parts(record.get(key) or ()) if key == "messages" else record.get(key) for key in PROMPT_KEYS]


def _rendered_parts(messages: Iterable[Mapping[str, Any]]) -> list:
    return [message.get(key) for message in messages for key in _MESSAGE_KEYS]
