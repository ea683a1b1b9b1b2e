"""Renders SFT targets as versions up to 0.7.0 did, for runs that those versions began (`model.data.legacy_targets`).

A plain answer is appended to its prompt, and a transcript's turns are rendered after a placeholder question.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any

from nemo_aligner.chat import harmony
from nemo_aligner.chat.answers import RenderedAnswer
from nemo_aligner.chat.messages import Call, assistant_message, calls_of, is_trained, tools_of
from nemo_aligner.chat.reasoning import Message
from nemo_aligner.chat.template import MARK, QUESTION, has_chat_template, template_of
from nemo_aligner.chat.tokens import as_plain_text, decode, encode, encode_after, model_end_ids
from nemo_aligner.chat.turn_parser import TurnParser, TurnParts
from nemo_aligner.errors import ConfigError


def empty_reasoning_after(prompt: str, tokenizer: Any) -> str:
    """Return the empty reasoning block that version 0.7.0 put between this prompt and an answer without reasoning.

    The result is "" unless the chat template has the switch `enable_thinking` and the prompt ends with the assistant's
    role header.
    """
    if not has_chat_template(tokenizer) or "enable_thinking" not in str(tokenizer.tokenizer.chat_template):
        return ""
    template = template_of(tokenizer)
    question = template.probe([QUESTION], add_generation_prompt=True)
    turn = template.turn_text(question, template.probe([QUESTION, assistant_message(MARK)])) or ""
    block = template.think.split(turn[: max(0, turn.find(MARK))])[0]
    return block if prompt.endswith(template.assistant_header(question)) else ""


def render_transcript(tokenizer: Any, record: Mapping[str, Any], messages: Sequence[dict]) -> RenderedAnswer:
    """Return the token ids and loss spans of the `messages` that follow the chat in `record`, as in version 0.7.0."""
    chat = _Transcript(tokenizer, record)
    rendered, start = RenderedAnswer(chat.opening, [], [], []), 0
    tokens = rendered.tokens
    last = max((index for index, message in enumerate(messages) if is_trained(message)), default=-1)
    for index, message in enumerate(messages[: last + 1]):
        if message["role"] != "assistant":
            continue
        if index > 0:
            tokens += chat.between(messages[start:index])[bool(tokens) :]
        own, parses_back = chat.write(message)
        if is_trained(message):
            rendered.spans.append((len(tokens), len(tokens) + len(own)))
            rendered.problems.extend([] if parses_back else ["an assistant turn does not parse back to its message"])
        tokens += own
        start = index + 1
    return rendered


class _Transcript:
    def __init__(self, tokenizer: Any, record: Mapping[str, Any]):
        messages, tools, self._options = record["messages"], tools_of(record), record.get("chat_template_kwargs")
        self._tokenizer, self._template, self._parser = tokenizer, template_of(tokenizer), TurnParser(tokenizer, tools)
        self.opening = self._template.render(messages, tools, self._options)
        self._context = [*takewhile(lambda message: message["role"] == "system", messages), QUESTION]
        self._prompt = self._template.render(self._context, options=self._options)

    def write(self, message: Mapping) -> tuple[list[int], bool]:
        """Return an assistant turn's token ids with its end token, and whether they parse back to the message."""
        parsed = Message.parse(message, self._prompt, self._template.think)
        parts = TurnParts(parsed.reasoning.strip(), parsed.content, calls_of(message))
        end_id = self._template.call_end_id if parts.calls else self._template.end_id
        end_id = self._tokenizer.eos_id if end_id is None else end_id
        for text in self._renderings(parts):
            tokens = encode_after(self._prompt[self._prompt.rindex(QUESTION["content"]) :], text, self._tokenizer)
            if parses_back := self._parses_back(tokens, parts):
                break
        return [*tokens, end_id], parses_back

    def between(self, messages: Sequence[dict]) -> list[int]:
        """Return the token ids of the messages between two assistant turns, from the earlier turn's end token on."""
        results = takewhile(lambda message: message["role"] == "tool", messages)
        calls = [Call(str(each["name"]), {"a": MARK}, str(each["tool_call_id"])) for each in results]
        stand_in = self._template.as_plain_text(assistant_message("" if calls else MARK, calls))
        messages = [self._template.as_plain_text(each) if each["role"] == "user" else each for each in messages]
        text = self._template.render([*self._context, stand_in, *messages], options=self._options)
        if (end := self._template.find_end(text, max(0, text.find(MARK)))) is None:
            raise ConfigError(self._template.lack_of_end_token)
        return encode(text[end:], self._tokenizer)

    def _renderings(self, parts: TurnParts) -> Iterator[str]:
        template, think = self._template, self._template.think
        reasoning, message = as_plain_text([parts.reasoning, assistant_message(*parts[1:])], template.ends)
        content, calls = message["content"], calls_of(message)
        if template.is_harmony:
            yield harmony.write(reasoning, content, calls)
            return
        whole = template.render([*self._context, message], options=self._options, add_generation_prompt=False)
        block, answer = think.split(template.turn_text(self._prompt, whole) or "")
        start = think.rest_of_block(reasoning, think.prefill(self._prompt), "" if think.inside(block) else block)
        yield start + answer
        yield start + "\n".join(filter(None, [content, template.calls_text(calls) if calls else ""]))

    def _parses_back(self, tokens: list[int], parts: TurnParts) -> bool:
        try:
            block, content, calls = self._parser.parse(decode(tokens, self._tokenizer), self._prompt, parts.calls)
        except ValueError:
            return False
        found = TurnParts(self._template.think.inside(block), content, calls)
        return model_end_ids(self._tokenizer).isdisjoint(tokens) and found.comparable() == parts.comparable()
