"""Nested values of a table, without what storing them has changed: objects became JSON text, and absent keys null."""

import json
from typing import Any

import pyarrow as pa

from nemo_aligner.data.nlp.chats import role_of


def needs_decoding(kind: pa.DataType) -> bool:
    """Return whether a type is JSON text, or a chat message with OpenAI's legacy `function_call`."""
    is_message = isinstance(kind, pa.StructType) and {"role", "function_call"} <= set(kind.names)
    return is_message or isinstance(kind, pa.JsonType)


def decoded(value: Any, kind: pa.DataType, drops_nulls: bool = False) -> object:
    """Return a value with its JSON texts decoded. `datasets` stores objects with irregular keys so, at any depth.

    A message's `function_call` loses the keys that the table has filled with null. Nulls within JSON text stay.
    """
    if value is None:
        return None
    if isinstance(kind, pa.JsonType):
        return json.loads(value)
    if isinstance(value, dict):
        return _decoded_struct(value, kind, drops_nulls)
    if isinstance(value, tuple):  # an entry of a map
        return [decoded(each, field.type) for each, field in zip(value, kind, strict=True)]
    return [decoded(each, kind.field(0).type, drops_nulls) for each in value] if isinstance(value, list) else value


def _decoded_struct(stored: dict[str, Any], kind: pa.StructType, drops_nulls: bool) -> dict[str, object]:
    found = {}
    for field in kind:
        name, value = field.name, stored[field.name]
        if value is None and drops_nulls:
            continue
        is_call = name == "function_call" and "role" in stored
        found[name] = decoded(value, field.type, drops_nulls or is_call)
        if isinstance(field.type, pa.JsonType) and _is_message_text(stored, name) and _is_data(found[name]):
            found[name] = value  # the model reads or writes this JSON as text
    return found


def _is_message_text(struct: dict[str, Any], name: str) -> bool:
    """Return whether a field is the text of a chat message. A tool's result is not, because it may be any value."""
    if name == "value":
        return role_of(str(struct.get("from"))) not in (None, "tool")
    return name == "content" and "role" in struct and role_of(str(struct["role"])) != "tool"


def _is_data(content: object) -> bool:
    """Return whether a message's content is neither absent, nor text, nor a list of parts."""
    if isinstance(content, list):
        return not all(isinstance(part, dict) and part.keys() & {"type", "text"} for part in content)
    return content is not None and not isinstance(content, str)
