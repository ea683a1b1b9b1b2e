"""Converts between the messages and the tokens of one multi-turn episode.

The invariant: parsing the tokens of an assistant turn gives back its message, and they end in an end token.
"""

import json
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import takewhile
from typing import Any

from nemo_aligner.chat import harmony
from nemo_aligner.chat.call_formats import Parameters, parameters_of
from nemo_aligner.chat.messages import (
    Call,
    assistant_message,
    calls_of,
    is_portable_id,
    numbered,
)
from nemo_aligner.chat.reasoning import Message
from nemo_aligner.chat.template import MARK, QUESTION, has_chat_template, template_of
from nemo_aligner.chat.tokens import as_plain_text, encode, encode_after, model_end_ids
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids
from nemo_aligner.errors import ConfigError, one_line, quoted
from nemo_aligner.generation.episode_rules import Turn


class ToolChat:
    """An episode that begins with `messages`. Its tokens only grow: earlier turns are never rendered again.

    Args:
        tokenizer: the policy's, in NeMo's wrapper.
        tools: JSON schemas, in the format that chat templates take.
        options: the prompt's `chat_template_kwargs`.

    Raises:
        ConfigError: if the tokenizer has no chat template, or tool calls in its format cannot be parsed.
    """

    def __init__(self, tokenizer: Any, messages: Sequence[dict], tools: Sequence[dict], options: Mapping | None = None):
        if not has_chat_template(tokenizer):
            raise ConfigError("the model's tokenizer has no chat template, which tools and multi-turn episodes need")
        self._tokenizer, self._template = tokenizer, template_of(tokenizer)
        self._messages, self._tools, self._options = messages, tools, options
        self._parameters = parameters_of(tools)
        # A system message can switch reasoning on or off.
        self._context = [*takewhile(lambda message: message["role"] == "system", messages), QUESTION]
        if tools:
            self._check_call_format()

    def opening(self) -> list[int]:
        """Token ids of the prompt, up to the assistant's first turn."""
        return prompt_ids(self._template.render(self._messages, self._tools, self._options), self._tokenizer)

    def read(self, tokens: Sequence[int]) -> Turn:
        """Parse a sampled turn; never raises. Reasoning stays in the message's content."""
        text = self._decode(tokens)
        try:
            thought, content, calls = self._parse(text, self._parameters)
        except ValueError as error:
            (call,) = numbered([Call("call")])
            problem = one_line(f"Malformed call: {error}".encode(errors="backslashreplace").decode())
            return Turn(assistant_message(text), text, [call], {call.id: problem}, is_well_formed=False)
        ids = {call.id for call in calls if is_portable_id(call.id)}
        calls = calls if len(ids) == len(calls) else numbered(calls)
        return Turn.of(assistant_message(thought + content, calls), content, calls, self._parameters)

    def write(self, message: Mapping, is_trained: bool = True) -> list[int]:
        """The tokens that the model would have to sample for an assistant message, including the end token.

        Args:
            is_trained: False if the turn is only context; it may then break the invariant.

        Raises:
            ValueError: if no rendering of the message satisfies the invariant.
        """
        calls = calls_of(message)
        if calls:
            self._check_call_format()
        parsed = Message.parse({**message, "role": "assistant"}, self._prompt, self._template.think)
        reasoning, content = parsed.reasoning.strip(), parsed.content
        tokens, problem = [], None
        for text in self._renderings(reasoning, content, calls):
            tokens = [*encode_after(self._generation_prompt, text, self._tokenizer), self._end_id(calls)]
            problem = self._mismatch(tokens, reasoning, content, calls)
            if problem is None:
                return tokens
        if is_trained:
            raise ValueError(problem)
        return tokens

    def continuation(self, previous: Sequence[int], messages: Sequence[dict]) -> list[int]:
        """The tokens between two assistant turns: `messages`, up to the generation prompt.

        Args:
            previous: the tokens of the assistant turn before them.

        Raises:
            ConfigError: if the template refuses the messages, or ends assistant turns without an end token.
        """
        results = takewhile(lambda message: message["role"] == "tool", messages)
        calls = [Call(str(each["name"]), {"a": MARK}, str(each["tool_call_id"])) for each in results]
        stand_in = self._template.as_plain_text(assistant_message("" if calls else MARK, calls))
        messages = [self._template.as_plain_text(each) if each["role"] == "user" else each for each in messages]
        text = self._template.render([*self._context, stand_in, *messages], options=self._options)
        self.check_end_token()
        end = self._template.find_end(text, max(0, text.find(MARK)))
        if end is None:
            raise ConfigError("the model's chat template ends tool calls without an end token")
        has_ended = bool(previous) and previous[-1] in model_end_ids(self._tokenizer)
        return encode(text[end:], self._tokenizer)[has_ended:]

    def check_end_token(self) -> None:
        """Raise a ConfigError unless generation stops where the template ends an assistant turn."""
        if self._template.end_id is None:
            raise ConfigError(
                f"the model's chat template ends assistant turns with none of its end tokens {[*self._template.ends]}; "
                "add the template's token to eos_token_id in the model's generation_config.json"
            )

    def _check_call_format(self) -> None:
        if self._template.is_harmony:
            if harmony.END_OF_CALL not in self._template.ends:
                raise ConfigError(
                    f"generation does not stop at {harmony.END_OF_CALL}, which ends this model's tool calls; add its "
                    "id to eos_token_id in the model's generation_config.json"
                )
        elif self._template.call_format is None and not getattr(self._tokenizer.tokenizer, "response_template", None):
            example = self._template.calls_text(numbered([Call("name", {"argument": "value"})]))
            raise ConfigError(
                f"the model's chat template writes tool calls as {example!r}, which is not a supported format; add a "
                "response_template, as transformers defines it, to the model's tokenizer_config.json"
            )

    @cached_property
    def _prompt(self) -> str:
        return self._template.render(self._context, options=self._options)

    @property
    def _generation_prompt(self) -> str:
        return self._prompt[self._prompt.rindex(QUESTION["content"]) :]

    @cached_property
    def _prefill(self) -> str:
        return self._template.think.prefill(self._prompt)

    def _decode(self, tokens: Sequence[int]) -> str:
        """With special tokens, since a call may begin with one, but without the end token."""
        kept = tokens[:-1] if tokens and tokens[-1] in model_end_ids(self._tokenizer) else tokens
        return self._tokenizer.tokenizer.decode(kept, skip_special_tokens=False, clean_up_tokenization_spaces=False)

    def _parse(self, text: str, parameters: Parameters) -> tuple[str, str, list[Call]]:
        """The reasoning block, the content and the calls. Without tools, or inside reasoning, nothing is a call."""
        if self._template.is_harmony:
            return harmony.parse(text)
        think, call_format = self._template.think, self._template.call_format if parameters else None
        thought, answer = think.split(text, think.is_open(self._prefill))
        if not parameters:
            return thought, answer, []
        if call_format is not None:
            return thought, *call_format.parse(answer, parameters)
        tools = [
            {"type": "function", "function": {"name": name, "parameters": {"type": "object", "properties": properties}}}
            for name, properties in parameters.items()
        ]
        try:
            message = self._tokenizer.tokenizer.parse_response(text, prefix=self._prompt, tools=tools)
        except Exception as error:  # the model's response template decides what is raised
            raise ValueError(str(error)) from None
        return thought, message.get("content") or "", calls_of(message)

    def _end_id(self, calls: Sequence[Call]) -> int:
        end_id = self._template.call_end_id if calls else self._template.end_id
        return self._tokenizer.eos_id if end_id is None else end_id

    def _renderings(self, reasoning: str, content: str, calls: list[Call]) -> Iterator[str]:
        """Candidates for a turn's text, without its end token.

        The template's own comes first. The second serves templates that drop or alter the content next to a call.
        """
        template = self._template
        reasoning, message = as_plain_text([reasoning, assistant_message(content, calls)], template.ends)
        content, calls = message["content"], calls_of(message)
        if template.is_harmony:
            yield harmony.write(reasoning, content, calls)
            return
        whole = template.render([*self._context, message], options=self._options, add_generation_prompt=False)
        block, answer = template.think.split(template.turn_text(self._prompt, whole) or "")
        start = self._reasoning_text(reasoning, "" if template.think.inside(block) else block)
        yield start + answer
        yield start + "\n".join(filter(None, [content, template.calls_text(calls) if calls else ""]))

    def _reasoning_text(self, reasoning: str, empty_block: str) -> str:
        """The part of the reasoning block that the generation prompt has not written.

        Args:
            empty_block: what the template writes for a turn without reasoning.
        """
        think = self._template.think
        if think.is_open(self._prefill):
            if not reasoning and empty_block.startswith(self._prefill):
                return empty_block.removeprefix(self._prefill)
            return reasoning + think.close
        if self._prefill:
            return ""
        return think.open + reasoning + think.close if reasoning else empty_block

    def _mismatch(self, tokens: list[int], reasoning: str, content: str, calls: list[Call]) -> str | None:
        """How the tokens break the invariant; None if they satisfy it."""
        if reasoning and self._prefill and not self._template.think.is_open(self._prefill):
            return (
                "it has reasoning, but the chat template turns reasoning off; remove the reasoning, or add the column "
                'chat_template_kwargs, such as {"enable_thinking": true}'
            )
        if not model_end_ids(self._tokenizer).isdisjoint(tokens[:-1]):
            return "it contains a token that stops generation; remove it"
        text = self._decode(tokens)
        try:
            thought, read_content, read_calls = self._parse(text, {**self._parameters, **_parameters_in(calls)})
        except ValueError as error:
            return f"it has a malformed tool call ({error}): {quoted(text, 200)}; correct it"
        expected = _comparable(reasoning, content, calls)
        for name, value in _comparable(self._template.think.inside(thought), read_content, read_calls).items():
            if value != expected[name]:
                return f"it is rendered as {quoted(text, 200)}, which parses to different {name}; correct it"
        return None


def _parameters_in(calls: Sequence[Call]) -> Parameters:
    """The types that the arguments have, for formats that write strings without quotes."""
    parameters: dict[str, dict] = {}
    for call in calls:
        strings = {name: {"type": "string"} for name, value in call.arguments.items() if isinstance(value, str)}
        parameters.setdefault(call.name, {}).update(strings)
    return parameters


def _comparable(reasoning: str, content: str, calls: Sequence[Call]) -> dict[str, str]:
    """Templates trim whitespace and may sort arguments, and tokenizers normalize Unicode."""
    texts = {
        "tool calls": json.dumps([[call.name, call.arguments] for call in calls], ensure_ascii=False, sort_keys=True),
        "reasoning": "".join(reasoning.split()),
        "content": "".join(content.split()),
    }
    return {name: unicodedata.normalize("NFC", text) for name, text in texts.items()}
