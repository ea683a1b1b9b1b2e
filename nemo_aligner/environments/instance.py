"""Wraps an instance of the user's environment class: its tools, and the methods that the trainer calls."""

import gc
import inspect
import json
import math
from collections.abc import Callable, Mapping
from typing import Any

from pydantic_core import PydanticSerializationError, to_jsonable_python

from nemo_aligner.common.annotations import signature_of
from nemo_aligner.common.log import log
from nemo_aligner.data.nlp.original_columns import user_columns
from nemo_aligner.distributed.workers.failure import describe, location
from nemo_aligner.environments.user_tools import Tool, function_tool, public_methods
from nemo_aligner.errors import one_line
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.functions.call import wait_for

# Each with the arguments that the trainer passes. A method of that name which needs others is an ordinary one.
_HOOKS = {"is_done": (), "reply_to": ("text",), "close": ()}


class Instance:
    """The user's environment object, created by `factory()`. Any of its methods may be asynchronous.

    Attributes:
        tools: the environment's public methods that have a docstring, apart from its hooks.
        replies: whether the environment has `reply_to(text)`, which answers assistant messages that call no tool.
        can_end: whether the environment can end an episode.
        has_reward: whether the environment has `get_reward()`.

    Raises:
        ConfigError: if the environment has no `reset`, or a method cannot be a tool.
    """

    def __init__(self, source: Source, factory: Callable[[], Any]):
        self._source, self.environment = source, settled(factory())
        hooks = {name for name, arguments in _HOOKS.items() if self._accepts(name, *arguments)}
        methods = public_methods(type(self.environment))
        self._methods = {name: is_documented for name, is_documented in methods.items() if name not in hooks}
        try:
            if not callable(getattr(self.environment, "reset", None)):
                raise source.error("has no method `reset`, which begins an episode", "add one")
            self.tools: list[Tool] = [
                function_tool(source, getattr(self.environment, name), name)
                for name, is_documented in self._methods.items()
                if is_documented
            ]
        except BaseException:
            self.close()
            raise
        self.replies = "reply_to" in hooks
        self._has_is_done = "is_done" in hooks
        self.can_end = self.replies or self._has_is_done
        self.has_reward = self._accepts("get_reward")

    def _accepts(self, name: str, *arguments: object) -> bool:
        """Return whether the environment's class has a method `name` that can be called with these arguments."""
        if not callable(getattr(type(self.environment), name, None)):
            return False
        try:
            signature_of(getattr(self.environment, name)).bind(*arguments)
        except (TypeError, ValueError):
            return False
        return True

    def warnings(self) -> list[str]:
        """Return a warning if the environment has no tools, but methods that a docstring would make tools."""
        if not self._methods or self.tools or self.replies:
            return []
        kind = type(self.environment).__name__
        return [f"{kind} has no tools; to make {', '.join(self._methods)} callable, add docstrings"]

    def reset(self, record: Mapping) -> str | None:
        """Call the environment's `reset` with the record's columns that it takes, and return its result as text.

        As in TRL, the chat is also passed as `prompt`.
        """
        columns = user_columns(record)
        if "messages" in record:
            columns["prompt"] = record.get("prompt", record["messages"])
        parameters = signature_of(self.environment.reset).parameters
        takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
        accepted = {key: value for key, value in columns.items() if takes_all or key in parameters}
        return as_text(settled(self.environment.reset(**accepted)))

    def reply_to(self, text: str) -> str | None:
        return as_text(settled(self.environment.reply_to(text)))

    @property
    def is_done(self) -> bool:
        return self._has_is_done and bool(settled(self.environment.is_done()))

    @property
    def is_marked_done(self) -> bool:
        return getattr(self.environment, "done", None) is True

    def reward(self) -> float | str | None:
        """Call the environment's `get_reward`, and return the reward, or a text that says why the call failed.

        Returns None if the environment has no `get_reward`, or if that method returns None.
        """
        if not self.has_reward:
            return None
        try:
            value = settled(self.environment.get_reward())
        except (Exception, SystemExit) as error:
            return f"{describe(error)} in get_reward{location(error)}"
        try:
            if value is None or (not isinstance(value, str) and math.isfinite(value)):
                return None if value is None else float(value)
        except (TypeError, ValueError, OverflowError):
            pass
        return f"got {one_line(repr(value), 80)} from get_reward, which is not a finite number"

    def close(self) -> None:
        """Call the environment's `close` if it has one, and drop the environment object so that its finalizers run.

        An exception from `close` is logged as a warning.
        """
        try:
            if self._accepts("close"):
                settled(self.environment.close())
        except Exception as error:
            log.warning(f"{self._source.target}: close {describe(error)}{location(error)}")
        self.environment, self.tools = None, []
        gc.collect()


def settled(value: Any) -> Any:
    """Return `value`, or if it is a coroutine, wait for it and return its result."""
    return wait_for(value) if inspect.iscoroutine(value) else value


def as_text(value: Any) -> str | None:
    """Convert a result of the user's code to the text that the model reads; None stays None.

    A string is kept, content blocks are joined, and anything else becomes JSON.
    """
    if value is None:
        return None
    if isinstance(value, list) and value and all(map(_is_content_block, value)):
        value = "\n".join(block["text"] if block["type"] == "text" else "[image omitted]" for block in value)
    try:
        value = to_jsonable_python(value, fallback=_plain)
        text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    except (PydanticSerializationError, TypeError, ValueError):
        text = str(value)
    # File names and a model's JSON can contain lone surrogates, which tokenizers reject.
    return str(text).encode(errors="backslashreplace").decode()


def _is_content_block(value: object) -> bool:
    if not isinstance(value, dict) or value.get("type") not in ("text", "image"):
        return False
    return value.keys() == {"type", value["type"]} and isinstance(value.get("text", ""), str)


def _plain(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)
