"""Warns of the parts of a dataset that SFT reads but does not train on, with their counts."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from nemo_aligner.common.flag_names import flag_or_setting
from nemo_aligner.common.log import log
from nemo_aligner.common.terminal import counting
from nemo_aligner.data.chat.messages import is_trained
from nemo_aligner.data.chat.reasoning import REASONING_KEYS
from nemo_aligner.data.chat.template import MARK, QUESTION, has_chat_template, template_of
from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.nlp.data_files import paths_of
from nemo_aligner.data.nlp.openai_rows import is_preference_pair
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.rollout_file import has_rewards, split_conversation
from nemo_aligner.data.nlp.transcripts import Transcript, says_something

_MOST_READ = 20_000  # rows, evenly spaced; the counts of a larger file are estimates
_USED_KEYS = {"role", "content", "tool_calls", "tool_call_id", "weight", *REASONING_KEYS}


def warn_of_untrained_parts(model: Any, tokenizer: Any) -> None:
    """Warn about the data in each training file that SFT does not train on, such as earlier assistant turns.

    Args:
        model: the section `model` of the settings of a run with SFT steps.
    """
    form, has_responses = RecordForm.of(model.data), model.data.data_impl == "rollouts"
    for path in dict.fromkeys(paths_of(model.data, "train")):
        survey = _Survey(replace(form, every_turn=False).open(path), form, has_responses)
        for warning in survey.warnings(tokenizer):
            log.warning(f"{path}: {warning}")


class _Survey:
    """Counts the turns and message keys in one training file that SFT does not train on.

    With `has_responses`, the file is one of `--rollouts`, and otherwise one of `--prompts`.
    """

    def __init__(self, file: RecordFile, form: RecordForm, has_responses: bool):
        self._form, self._has_responses = form, has_responses
        self._counts, self._keys = Counter[str](), Counter[tuple[str, str]]()
        # The earlier turns of a scored response are its prompt.
        self._is_plain = not has_rewards(file, form)
        rows = range(0, len(file), 1 + len(file) // _MOST_READ)
        self._step = rows.step
        for row in counting(file.read(rows), f"reading {file.source}", len(rows)):
            self._counts["pairs"] += is_preference_pair(row)
            try:
                conversation = split_conversation(row, form)
            except ValueError:  # the step that reads this row reports it
                continue
            if conversation is not None:
                self._add(*conversation)

    def _add(self, chat: list[dict], transcript: Transcript) -> None:
        messages, counts = [*transcript.prompt, *transcript.turns], self._counts
        answers = [index for index, message in enumerate(messages) if _is_answer(message)]
        first_question = next((index for index, message in enumerate(messages) if message["role"] == "user"), 0)
        first_trained = len(transcript.prompt) if self._has_responses else len(messages) - 1
        counts["turns"] += len(answers)
        counts["greetings"] += sum(index < first_question for index in answers)
        earlier = [messages[index] for index in answers if first_question < index < first_trained]
        counts["earlier"] += sum(map(is_trained, earlier)) if self._is_plain and not self._form.every_turn else 0
        if self._has_responses:
            counts["unanswered"] += [*map(_is_answer, reversed(chat)), True].index(True)
        for message in (message for message in chat if message["role"] != "tool"):
            self._keys.update((message["role"], key) for key in message.keys() - _USED_KEYS if message[key])

    def warnings(self, tokenizer: Any) -> Iterator[str]:
        counts, turns = self._counts, self._number(self._counts["turns"])
        if counts["pairs"]:
            yield "SFT trains on preferred_output and ignores non_preferred_output; this is not DPO"
        if counts["earlier"]:
            flags = flag_or_setting("--every-turn", "model.data.every_turn=True")
            if self._has_responses:
                flags = flag_or_setting("--assistant-turns all", "model.data.assistant_turns=all")
            yield (
                f"SFT leaves out {self._number(counts['earlier'])} of {turns} assistant turns, because it trains only "
                f"on the answer to each conversation's last question; {flags} trains on every turn, as OpenAI does"
            )
        if counts["greetings"]:
            yield (
                f"SFT leaves out {self._number(counts['greetings'])} of {turns} assistant turns, because they come "
                "before the first user message; put a user message before them to train on them"
            )
        if counts["unanswered"]:
            yield (
                f"SFT leaves out {self._number(counts['unanswered'])} messages that follow their conversation's last "
                "answer; if their answers are in another column, name it with --columns '{response: NAME}'"
            )
        dropped = Counter[str]()
        for (role, key), count in self._keys.items():
            dropped[key] += 0 if _is_rendered(role, key, tokenizer) else count
        if listed := ", ".join(f"{key} ({self._number(count)})" for key, count in dropped.most_common(8) if count):
            yield f"the chat template drops these keys of messages: {listed}; move what the model needs into content"

    def _number(self, count: int) -> str:
        return f"{count:,}" if self._step == 1 else f"about {count * self._step:,}"


def _is_answer(message: dict) -> bool:
    return message["role"] == "assistant" and says_something(message)


def _is_rendered(role: str, key: str, tokenizer: Any) -> bool:
    """Return whether the model's chat template renders the value of `key` in a message with this `role`."""
    if not has_chat_template(tokenizer):
        return False
    message = {"role": role, "content": "text", key: MARK}
    chat = {"system": [message, QUESTION], "user": [message]}.get(role, [QUESTION, message])
    return MARK in template_of(tokenizer).probe(chat)
