"""Responses that exist already, as the tokens that the model itself would have generated."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

import torch

from nemo_aligner.chat.completion import Completion
from nemo_aligner.chat.messages import tools_of
from nemo_aligner.data.nlp.prompt_tokens import prompt_ids, with_text
from nemo_aligner.data.nlp.transcripts import is_trained
from nemo_aligner.errors import ConfigError, quoted
from nemo_aligner.generation.completions import Detokenizer
from nemo_aligner.generation.need import Judgement, Need
from nemo_aligner.generation.response_tokens import response_ids
from nemo_aligner.generation.stream import RolloutStream
from nemo_aligner.generation.tool_chat import ToolChat
from nemo_aligner.log import warn_once
from nemo_aligner.rollout import Episode, Prompt, Rollout


class GivenRollouts:
    """Answers prompts, in a model's place, with the responses in their records; see `RolloutFile`.

    Args:
        seq_length: tokens of prompt and response at most; longer ones are not trained on.
        legacy_reading: see `response_ids`.
    """

    def __init__(self, tokenizer, seq_length: int, legacy_reading: bool = False):
        self.tokenizer, self._seq_length, self._legacy_reading = tokenizer, seq_length, legacy_reading

    def begin_rollouts(self, batches: Sequence[Sequence[Prompt]], needs: Mapping[Prompt, Need], *_) -> RolloutStream:
        """The scored rollouts of all prompts, whatever they need."""
        return GivenStream(
            [
                self._rollout(prompt, number, given)
                for prompt, need in needs.items()
                for number, given in enumerate(prompt.record["rollouts"])
                if number not in need.known
            ]
        )

    def check(self, records: Iterable[dict]) -> None:
        """Render the responses in these records of a `RolloutFile`; raises a ConfigError for one that is unusable."""
        for record in records:
            try:
                read = with_text(record, self.tokenizer)
            except ConfigError as error:
                raise ConfigError(f"{_place(record['rollouts'][0])}: {error}") from None
            prompt = Prompt(torch.tensor(prompt_ids(read["text"], self.tokenizer)), record=read)
            for number, given in enumerate(record["rollouts"]):
                self._rollout(prompt, number, given)

    def _rollout(self, prompt: Prompt, number: int, given: dict) -> Rollout:
        completion = replace(Completion.from_fields(given), reasoning_field=None)  # that was of another model
        if given.get("messages") or (given.get("reasoning_content") and "messages" in prompt.record):
            return self._episode(prompt, number, {**given, "messages": completion.target(prompt.record)})
        tokens, is_end = given["response_tokens"], given["finished"]
        if not self._stand_for(prompt, tokens, completion):
            text = completion.answer.inline + completion.stop_string
            tokens = response_ids(prompt.record["text"], text, self.tokenizer, is_end, self._legacy_reading)
        is_end = is_end and self._fits(len(prompt.tokens) + len(tokens))
        response = torch.tensor(tokens, dtype=torch.int64)
        return Rollout(prompt, response, is_end, is_empty=len(tokens) <= 1, reward=_reward(given), number=number)

    def _fits(self, length: int) -> bool:
        if length > self._seq_length:
            warn_once(f"responses that exceed model.data.seq_length={self._seq_length} with their prompts are left out")
        return length <= self._seq_length

    def _episode(self, prompt: Prompt, number: int, given: dict) -> Rollout:
        """A transcript, of which only the assistant's turns are trained on."""
        record, tools = prompt.record, tools_of(prompt.record)
        try:
            chat = ToolChat(self.tokenizer, record["messages"], tools, record.get("chat_template_kwargs"))
            opening = chat.opening()
            tokens, turns, num_malformed = _tokenize(chat, given["messages"], given.get("is_sampled", False))
        except ValueError as error:
            raise ConfigError(f"{_place(given)}: {error}") from None
        if num_malformed:
            warn_once("sampled episodes with a malformed assistant turn are not trained on; see the metric bad_calls")
        is_end = given["finished"] and bool(turns) and self._fits(len(opening) + len(tokens))
        response, before = (torch.tensor(ids, dtype=torch.int64) for ids in (tokens, opening))
        messages = [*record["messages"], *given["messages"]]
        episode = Episode(before, messages, tools, num_bad_calls=num_malformed, is_well_formed=not num_malformed)
        return Rollout(prompt, response, is_end, reward=_reward(given), number=number, turns=turns, episode=episode)

    def _stand_for(self, prompt: Prompt, tokens: list[int] | None, completion: Completion) -> bool:
        """They may be of another model. Their text goes on where an end string was cut off."""
        if not tokens or max(tokens) >= self.tokenizer.vocab_size:
            return False
        if self.tokenizer.ids_to_text(tokens).startswith(completion.answer.text):
            return True
        decoded = Detokenizer(self.tokenizer).parse(Rollout(prompt, torch.tensor(tokens), is_end=False))
        return decoded.answer.text.startswith(completion.answer.text)  # with tags that are special tokens


def _tokenize(
    chat: ToolChat, messages: Sequence[dict], is_sampled: bool
) -> tuple[list[int], list[tuple[int, int]], int]:
    """The tokens up to the last trained turn, the spans of the trained turns, and the number of malformed ones.

    Raises:
        ValueError: for a malformed turn, unless the transcript `is_sampled`.
    """
    tokens: list[int] = []
    turns, num_malformed, start = [], 0, 0
    last = max((index for index, message in enumerate(messages) if is_trained(message)), default=-1)
    for index, message in enumerate(messages[: last + 1]):
        if message["role"] != "assistant":
            continue
        if index > 0:
            tokens += chat.continuation(tokens, messages[start:index])
        try:
            own = chat.write(message, is_trained(message))
        except ValueError as error:
            if not is_sampled:
                number = 1 + sum(each["role"] == "assistant" for each in messages[:index])
                raise ValueError(f"assistant turn {number} of the response cannot be trained on: {error}") from None
            own, num_malformed = chat.write(message, is_trained=False), num_malformed + 1
        if is_trained(message):
            turns.append((len(tokens), len(tokens) + len(own)))
        tokens, start = tokens + own, index + 1
    return tokens, turns, num_malformed


def _place(given: dict) -> str:
    return given.get("place") or f"the record with the response {quoted(given['response'], 60)}"


def _reward(given: dict) -> float:
    return float("nan") if given["reward"] is None else given["reward"]


class GivenStream(RolloutStream):
    """All of them in one step."""

    def __init__(self, rollouts: list[Rollout]):
        self._rollouts, self._is_done = rollouts, False

    @property
    def is_done(self) -> bool:
        return self._is_done

    def step(self) -> list[Rollout]:
        self._is_done = True
        return self._rollouts

    def judge(self, judgements: Mapping[Prompt, Judgement]) -> None:
        """There are no more."""
