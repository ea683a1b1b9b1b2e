"""Reads the tool calls that a row has as its reference answer."""

from collections.abc import Mapping
from typing import Any

from nemo_aligner.chat.call_formats import calls_in_text, parameters_of
from nemo_aligner.chat.messages import Call, as_call, tools_of
from nemo_aligner.chat.reasoning import without_reasoning
from nemo_aligner.data.nlp.chats import as_chat, is_valid_chat
from nemo_aligner.data.nlp.columns import parsed
from nemo_aligner.data.nlp.openai_rows import item_of
from nemo_aligner.errors import one_line


def reference_calls(record: Mapping[str, Any]) -> list[Call]:
    """Return the calls in a prompt record's `answer`. The list is empty if no tool should be called.

    The answer is a list of calls as OpenAI or xLAM writes it, a single call, or an assistant's message; as objects or
    as JSON text. It may also be the text of the message with which the row's chat ends.

    Raises:
        ValueError: if it is none of these, with the fix.
    """
    answer, tools = record.get("answer"), parameters_of(tools_of(record))
    value = parsed(answer.strip()) if isinstance(answer, str) else answer
    try:
        if isinstance(value, str) and (message := _message_with_text(answer, record)):
            value = message
        calls = [] if value == "" else _calls_in(value)
    except ValueError as error:
        raise ValueError(
            f"the reference answer {one_line(repr(answer), 80)} is not a list of tool calls: {error}; write "
            '[{"name": ..., "arguments": {...}}], or [] if no tool should be called'
        ) from None
    return [_without_foreign_nulls(call, tools.get(call.name)) for call in calls]


def _calls_in(value: object) -> list[Call]:
    if isinstance(value, list):
        return [call for each in value for call in _calls_in_object(each)]
    if isinstance(value, str) and (calls := calls_in_text(without_reasoning(value))):
        return calls
    return _calls_in_object(value)


def _calls_in_object(value: object) -> list[Call]:
    """Return the calls of an assistant's message, or the value itself as a call."""
    if not isinstance(value, dict) or not ("tool_calls" in value or value.get("role") == "assistant"):
        return [as_call(value)]
    if calls := parsed(value.get("tool_calls")) or value.get("function_call"):
        return _calls_in(calls)
    return calls_in_text(without_reasoning(str(value.get("content") or "")))


def _message_with_text(text: object, record: Mapping[str, Any]) -> dict | None:
    """Return the assistant's message of the original row from which this answer text was taken, with its calls."""
    chats = (as_chat(value) for value in item_of(record).values() if is_valid_chat(value))
    return next((chat[-1] for chat in chats if chat[-1]["role"] == "assistant" and chat[-1]["content"] == text), None)


def _without_foreign_nulls(call: Call, parameters: Mapping[str, Any] | None) -> Call:
    """Drop the null arguments that the tool does not have. A Parquet file gives each call the keys of all others."""
    kept = {name: x for name, x in call.arguments.items() if x is not None or parameters is None or name in parameters}
    return Call(call.name, kept)
