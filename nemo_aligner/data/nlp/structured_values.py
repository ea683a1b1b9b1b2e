"""Distinguishes a response that is structured data, such as a list of entities, from messages and API replies."""

import json
from collections.abc import Mapping

from nemo_aligner.data.chat.messages import is_part
from nemo_aligner.data.chat.reasoning import REASONING_KEYS
from nemo_aligner.data.nlp.chats import CALL_ROLES, role_of

_SAID = {"content", "value", "text", "tool_calls", "function_call", *REASONING_KEYS}
_OF_MESSAGES = {*_SAID, "finish_reason", "stop_reason", "refusal", "weight"} - {"value", "text"}
_OF_ERRORS = {"error", "id", "object", "status", "status_code", "type", "request_id", "custom_id"}
_OF_COMPLETIONS = {"choices", "id", "created", "model", "usage", "system_fingerprint"}


def is_data(value: object) -> bool:
    """Return whether `value` is a number, a boolean, or a list or object that is neither messages nor an API reply."""
    if isinstance(value, (int, float)):
        return value == value  # NaN is a missing value
    if isinstance(value, list):
        return not (is_messages(value) or (value and all(is_part(each, of_response=True) for each in value)))
    return isinstance(value, Mapping) and not (is_messages(value) or _is_reply(value))


def as_json(value: object) -> str:
    """Return a structured value as the JSON text that a model learns."""
    return json.dumps(value, ensure_ascii=False, default=str)


def is_messages(value: object) -> bool:
    """Return whether `value` is one chat message, or a list of chat messages."""
    messages = value if isinstance(value, list) else [value]
    lack_roles = len(messages) > 1 and not any(isinstance(x, Mapping) and _keys(x) & {"role", "from"} for x in messages)
    return bool(value) and all(map(_is_message, messages)) and not lack_roles


def may_be_message(value: object) -> bool:
    """Return whether `value` is an object that could be either structured data or a chat message.

    Such an object has a text under `content`, but it has no role, and has keys that a message does not have.
    """
    return isinstance(value, Mapping) and isinstance(value.get("content"), str) and is_data(value)


def may_be_samples(value: object) -> bool:
    """Return whether `value` is a non-empty list of strings, and so could be several responses."""
    return isinstance(value, list) and bool(value) and all(isinstance(each, str) for each in value)


def _is_message(value: object) -> bool:
    if not isinstance(value, Mapping):
        return False
    name = next((value[key] for key in ("role", "from") if value.get(key) is not None), None)
    if name is None:
        is_of_langchain = value.get("type") == "ai"
        return "content" in value and (is_of_langchain or _keys(value) <= _OF_MESSAGES)
    is_known = name in CALL_ROLES or role_of(str(name)) is not None
    says = any(key in value and not isinstance(value[key], (int, float)) for key in _SAID)
    return says and (is_known or "content" in value)


def _is_reply(value: Mapping) -> bool:
    """Return whether `value` is a reply of OpenAI's chat, batch or Responses API or of Ollama, or an API error."""
    choices, output, body = (value.get(key) for key in ("choices", "output", "body"))
    return (
        value.get("object") in ("chat.completion", "text_completion", "response")
        or (isinstance(choices, list) and bool(choices) and all(_is_choice(each, value) for each in choices))
        or (isinstance(output, list) and bool(output) and all(is_part(each, of_response=True) for each in output))
        or ("body" in value and ("status_code" in value or (isinstance(body, Mapping) and _is_reply(body))))
        or (_is_message(value.get("message")) and "role" in value["message"])
        or (bool(value.get("error")) and _keys(value) <= _OF_ERRORS and value.get("type") in (None, "error"))
    )


def _is_choice(value: object, reply: Mapping) -> bool:
    if not isinstance(value, Mapping):
        return False
    return "message" in value or ("text" in value and ("finish_reason" in value or _keys(reply) <= _OF_COMPLETIONS))


def _keys(value: Mapping) -> set[str]:
    """Return the keys whose values are not None. A table has nulls for the keys that only other rows have."""
    return {key for key in value if value[key] is not None}


def is_list_of_numbers(value: object) -> bool:
    """Return whether a value is a vector of at least two numbers, or a list of lists of numbers."""
    if not isinstance(value, list) or not value:
        return False
    if all(isinstance(row, list) and row for row in value):
        return all(type(each) in (int, float) for row in value for each in row)
    return len(value) > 1 and all(type(each) in (int, float) for each in value)
