"""Nested values of a table, without what storing them has changed: objects became JSON text, and absent keys null.

Two parts of a chat message stay JSON text: the arguments of a call, and content that is data. A list is read as message
parts, and not as data, if one of its items has the form of a part, such as {"text": "..."} or {"type": "image"}.
"""

import json
from typing import Any

import pyarrow as pa

from nemo_aligner.data.chat.messages import is_part
from nemo_aligner.data.nlp.chats import CALL_ROLES, role_of

_TEXT_KEYS = {"content", "value", "text"}


def needs_decoding(kind: pa.DataType) -> bool:
    """Return whether a type is JSON text, or has OpenAI's legacy `function_call`."""
    return isinstance(kind, pa.JsonType) or (isinstance(kind, pa.StructType) and "function_call" in kind.names)


def decoded(value: Any, kind: pa.DataType, message_key: str | None = None) -> object:
    """Return a value with its JSON texts decoded. `datasets` stores objects with irregular keys so, at any depth.

    In a chat message, the content and the arguments of calls stay JSON text, which a chat accepts and does not alter.
    A message's `function_call` loses the keys that the table has filled with null.

    Args:
        message_key: the key of the chat message under which the value lies, if it lies in one.
    """
    if value is None:
        return None
    if isinstance(kind, pa.JsonType):
        return json.loads(value)
    if isinstance(value, dict):
        return _decoded_struct(value, kind, message_key)
    if isinstance(value, tuple):  # an entry of a map
        return [decoded(each, field.type) for each, field in zip(value, kind, strict=True)]
    return [decoded(each, kind.field(0).type, message_key) for each in value] if isinstance(value, list) else value


def _decoded_struct(stored: dict[str, Any], kind: pa.StructType, message_key: str | None) -> dict[str, object]:
    text_keys = _text_keys_of_message(stored) if message_key is None else set()
    is_call = message_key in ("tool_calls", "function_call")
    has_columns = isinstance(stored.get("role", stored.get("from")), list)  # a whole chat, with a list for each key
    found: dict[str, object] = {}
    for field in kind:
        name, value = field.name, stored[field.name]
        is_text = name in text_keys or (is_call and name == "arguments")
        if value is None:
            if message_key != "function_call" or name == "arguments":
                found[name] = None
        elif is_text and isinstance(field.type, pa.JsonType):
            found[name] = _as_text(value)
        elif is_text and has_columns and isinstance(getattr(field.type, "value_type", None), pa.JsonType):
            found[name] = [each and _as_text(each) for each in value]
        else:
            found[name] = decoded(value, field.type, name if text_keys else message_key)
    return found


def _text_keys_of_message(struct: dict[str, Any]) -> set[str]:
    """Return the keys under which a chat message may have its text; none if the object is no message."""
    if isinstance(struct.get("role"), (str, list)):
        return _TEXT_KEYS
    if isinstance(sender := struct.get("from"), (str, list)):
        has_known_sender = isinstance(sender, list) or sender in CALL_ROLES or role_of(sender)
        return _TEXT_KEYS if has_known_sender or len(struct) == 2 else set()
    is_pair = struct.keys() & {"human", "user"} and set(map(role_of, struct)) == {"user", "assistant"}
    return set(struct) if is_pair else set()


def _as_text(json_text: str) -> object:
    """Return the string, the null or the list of message parts that JSON text spells; for other data, that text."""
    value = json.loads(json_text)
    has_parts = isinstance(value, list) and any(map(is_part, value))
    return value if value is None or isinstance(value, str) or has_parts else json_text
