"""Validates and merges `chat_template_kwargs`, the variables of a chat template, such as `enable_thinking`."""

import json
from collections.abc import Mapping

from nemo_aligner.errors import ConfigError

# `apply_chat_template` takes these for itself.
RESERVED = {
    "add_generation_prompt", "chat_template", "continue_final_message", "conversation", "max_length", "messages",
    "padding", "return_assistant_tokens_mask", "return_dict", "return_tensors", "tokenize", "tokenizer_kwargs", "tools",
    "truncation",
}  # fmt: skip
_SETTING = "--chat-template-kwargs (model.data.chat_template_kwargs)"
_EXAMPLE = "{enable_thinking: false}"


def checked_defaults(value: object) -> str:
    """Validate the setting `chat_template_kwargs`, and return it as JSON text, which is hashable; "" if it is empty.

    Raises:
        ConfigError: with the fix, unless `value` is a mapping from a template's variables to JSON values.
    """
    value = value or {}
    if not isinstance(value, Mapping):
        raise ConfigError(f"{_SETTING}: {value!r} is not a mapping, such as {_EXAMPLE}")
    for name in value:
        if not (isinstance(name, str) and name.isidentifier()):
            raise ConfigError(f"{_SETTING}: {name!r} is not a variable's name; write a space after a colon: {_EXAMPLE}")
        if name in RESERVED:
            raise ConfigError(f"{_SETTING}: {name} is an argument of apply_chat_template, not a variable; remove it")
        if isinstance(text := value[name], str) and text.lower() == "false":
            raise ConfigError(f"{_SETTING}: {name} is the text {text!r}, which a template takes for true; unquote it")
    try:
        return json.dumps(value, sort_keys=True) if value else ""
    except TypeError as error:
        raise ConfigError(f"{_SETTING} has a value that is not JSON, such as a date ({error}); quote it") from None


def with_defaults(own: object, defaults: str) -> dict:
    """Merge a row's `chat_template_kwargs` (`own`) over the JSON text `defaults`, and return the resulting dict.

    The row's values win. `defaults` comes from `checked_defaults`.

    Raises:
        ValueError: if the column holds something other than an object.
    """
    own = {} if own is None or own != own else own  # NaN is pandas' missing value
    if not isinstance(own, dict):
        raise ValueError(f'"chat_template_kwargs" is {own!r:.60}; make it an object: {{"enable_thinking": false}}')
    return {**json.loads(defaults), **own} if defaults else own
