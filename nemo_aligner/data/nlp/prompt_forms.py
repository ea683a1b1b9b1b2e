"""Where data sets of the field have their prompts and answers: one reading of a record, whoever asks."""

import functools
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from nemo_aligner.data.nlp.chats import as_chat, is_chat, is_chat_in_json, is_valid_chat
from nemo_aligner.data.nlp.choices import has_options, may_be_option, options_of, right_option, with_options
from nemo_aligner.data.nlp.columns import MISSING, find, longest_text, names_in, parsed
from nemo_aligner.data.nlp.structured_values import is_data
from nemo_aligner.errors import ConfigError

CHATS = ("prompt", "messages", "conversations", "conversation", "chat", "dialogue", "chosen")
_QUESTIONS = (
    "question", "instruction", "definition", "problem", "query", "question_stem", "question_text", "question_content",
    "prompt", "input", "inputs", "ctx", "turns.0",
)  # fmt: skip
# What a question is about stands before it, and its input behind it. An instruction's `context` is an input, too.
_BEFORE = ("context", "passage", "flores_passage", "article", "premise", "story")
_BEHIND = ("input", "inputs")
_ANSWERS = (
    "answer", "final_answer", "expected_answer", "correct_answer", "correct answer", "ground_truth",
    "reward_model.ground_truth", "answers", "answers_spans.spans", "best_answer", "best answer",
)  # fmt: skip
RESPONSES = ("response", "completion", "output")
_SOLUTIONS = ("solution", "generated_solution", "canonical_solution", "target", "targets", "chosen")
REFERENCE_COLUMNS = _ANSWERS + _SOLUTIONS
# What a text of a whole chat has before the answer, and behind it.
_ANSWER_BEGINS = re.compile(r"(?:response|assistant|answer|output|model|solution|gpt|\[/INST|\ba)\W*$", re.IGNORECASE)
_TURN_OF_MODEL = re.compile(
    r"\[/INST\]|<\|im_start\|>assistant\n|<\|start_header_id\|>assistant<\|end_header_id\|>\n\n|"
    r"<start_of_turn>model\n|<\|assistant\|>\n?|### ?(?:Assistant|Response):|\bASSISTANT:"
)
_ENDS_A_TURN = re.compile(r"</s>|<\|(?:im_end|eot_id|end|endoftext|end_of_text)\|>|<end_of_turn>|<eos>")
# A rendered chat begins with a control token, and has the header of an assistant's turn.
_CONTROL_TOKEN = r"<[|\uff5c][^|\uff5c<>\s]+[|\uff5c]>|\[\|\w+\|\]|\[INST\]|<start_of_turn>|<\|turn>"
_HEADER = rf"(?:{_CONTROL_TOKEN})(?:assistant|model)\b|[|\uff5c](?:[Aa]ssistant|CHATBOT_TOKEN)[|\uff5c]|\[/INST\](?!\S)"
_RENDERED = re.compile(rf"\s*(?:<s>|<bos>|<BOS_TOKEN>|\[gMASK\]<sop>)?\s*({_CONTROL_TOKEN}).*?(?:{_HEADER})", re.DOTALL)
LAST_MESSAGE, END_OF_TEXT = "the last message", 'the end of "text"'
_TEXT_ENDS = re.compile(r"(?:\s|</s>|<\|[^|<>]*\|>|<end_of_turn>|<eos>)*$")
_LONGEST_NAME = 5  # words of a column's name
AnswerMarks = tuple[str, str, str]  # see `ChatTemplate.answer_marks`


PROMPT_COLUMNS = frozenset(("text", "system", "system_prompt", *CHATS, *_QUESTIONS, *_BEFORE, *_BEHIND))
KNOWN = frozenset(
    name.partition(".")[0]
    for names in (("text", "label", "history"), CHATS, _QUESTIONS, _BEFORE, _BEHIND, _ANSWERS, RESPONSES, _SOLUTIONS)
    for name in names
)


@dataclass(frozen=True)
class Reading:
    """What a record says.

    Attributes:
        prompt: a text that reaches the model as it is, or the messages of a chat, up to the model's answer.
        columns: the keys that make it.
        answer: the right one; `MISSING` if there is none.
        answer_column: where that stands.
        response: what answers the prompt: the chat's last message, or the text under one of `RESPONSES`.
        last_messages: the assistant's messages with which the chat ends.
    """

    prompt: str | list[dict]
    columns: tuple[str, ...]
    answer: object = MISSING
    answer_column: str = ""
    response: object = MISSING
    last_messages: Sequence[dict] = ()


def read_form(record: dict, marks: AnswerMarks | None = None, first_choice: int | None = None) -> Reading:
    """Read a record of a published data set, or one that was written for this library.

    A whole chat under `text` is split before its last answer, at `marks` or at those of a well-known template.
    `first_choice` is the number of the first option; see `right_option`.

    Raises:
        ValueError: with the setting that is needed.
    """
    known = {key: value for key, value in record.items() if value is not None}
    if (chat := chat_column(known)) is not None:
        return _of_chat(known, chat)
    known = _with_nested_question(known)
    question = _column(known, _QUESTIONS)
    is_replaced = question and (known.get("text") == "" or _is_answered(known.get("text"), known, question))
    if "text" in known and not is_replaced:
        _check_text_has_question(known, question)
        return as_it_is(record, marks)
    if question is None or not isinstance(known.get(question), str):
        for damaged in filter(is_chat, map(known.get, CHATS)):
            as_chat(damaged)  # raises the more specific error
        raise ValueError(lack_of_prompt(record))
    if question == "prompt" and isinstance(known.get("completion"), str):  # TRL's, of texts that are continued
        return Reading(known["prompt"], ("prompt",), *_first(known, (*_ANSWERS, "completion")), known["completion"])
    return _of_question(known, question, first_choice)


def _check_text_has_question(known: dict, question: str | None) -> None:
    """Raise ValueError if the `text` of an exam's row lacks its question, as LogiQA's, which is a passage."""
    asked, text = known.get(question), known["text"]
    if isinstance(asked, str) and isinstance(text, str) and asked.strip() not in text and has_options(known):
        raise ValueError(
            f'"text" would be the whole prompt, without the "{question}" and its options; to put it before them, give '
            "--columns '{context: text}', and to use it alone, '{text: text}'"
        )


def opening_token(text: str) -> str | None:
    """The control token with which a text begins, if it is a chat in one of the usual templates."""
    return found[1] if (found := _RENDERED.match(text)) else None


def rendered_twice() -> ConfigError:
    """Return the error for a chat whose last message is a rendered chat itself."""
    return ConfigError(
        "the last message is in a chat template already, and would be put into the model's; remove that markup, or to "
        "use the message alone as it is, pass --columns '{text: COLUMN.N.content}' with its index as N"
    )


def without_second_template(reading: Reading, record: dict, marks: AnswerMarks | None = None) -> Reading:
    """Return a question, or a chat's only message, as raw text if it is a whole chat in some model's template."""
    for column in () if isinstance(reading.prompt, str) else reading.columns:
        is_only_message = len(reading.prompt) == 1 and not isinstance(record.get(column), str)
        text = reading.prompt[0]["content"] if is_only_message else record.get(column)
        if isinstance(text, str) and opening_token(text):
            return _without_end(replace(reading, prompt=text, columns=(column,)), marks)
    return reading


def chat_column(record: dict) -> str | None:
    """The column that holds a record's chat, if there is one."""
    chat = next((key for key in CHATS if record.get(key) is not None and is_prompt(key, record[key])), None)
    return "text" if chat is None and is_chat_in_json(record.get("text")) else chat


def has_prompt(record: dict) -> bool:
    """Whether a record has any of the columns that can hold a prompt."""
    known = {key: value for key, value in record.items() if value is not None}
    return bool(known.keys() & {"text", *CHATS}) or _column(known, _QUESTIONS) is not None


def has_reference_answer(record: dict, chat: str) -> bool:
    """Whether a column other than `chat` holds an answer or a solution."""
    return _first({**record, chat: None}, _ANSWERS + RESPONSES + _SOLUTIONS)[0] is not MISSING


def _with_nested_question(known: dict) -> dict:
    """Flatten ARC's `question`, which has a stem and the choices, and take the first of MT-Bench's `turns`."""
    if isinstance(stem := find(known, "question.stem"), str):
        return {**known, **parsed(known["question"]), "question": stem}
    if isinstance(turn := find(known, "turns.0"), str):
        return {**known, "turns.0": turn}
    return known


def as_it_is(record: dict, marks: AnswerMarks | None = None) -> Reading:
    if not isinstance(record["text"], str):
        raise ValueError(lack_of_prompt(record))
    answer, response = (
        _first({**record, "chosen": None}, _ANSWERS + RESPONSES + _SOLUTIONS),
        _first(record, RESPONSES)[0],
    )
    return _without_end(Reading(record["text"], ("text",), *answer, response), marks)


def is_prompt(key: str, value) -> bool:
    """Whether `value` is a chat that is to be answered, and not just the answer to another column."""
    return key == "messages" or (is_valid_chat(value) and (key != "chosen" or _has_question(as_chat(value))))


def _has_question(chat: list[dict]) -> bool:
    return len(chat) > 1 or chat[0]["role"] == "user"


def lack_of_prompt(record: dict) -> str:
    if "text" in record:
        return f'"text" is a {type(record["text"]).__name__}; put the prompt there as a string'
    names = names_in(record)
    if any(
        len(name.split()) > _LONGEST_NAME or name.endswith("?") or name.replace(".", "", 1).isdecimal()
        for name in record
    ):
        return (
            f"no prompt among the keys {names!r:.200}, which look like a row of data; add a header as the first line, "
            "with names such as question and answer"
        )
    if holder := next((key for key, value in record.items() if _holds_questions(value)), None):
        return (
            f'the questions are in lists under "{holder}"; write one row for each question, with its context and answer'
        )
    nested = (f"{key}.0" for key, x in record.items() if isinstance(x, list) and x and is_valid_chat(x[0]))
    candidates = {key: x for key, x in record.items() if key.lower() not in KNOWN and not may_be_option(key)}
    example = (
        next(nested, None) or longest_text(candidates) or longest_text(record) or (names[0] if names else "question")
    )
    return (
        f"no prompt among the keys {names}; name the column of the question or chat, as in "
        f"--columns '{{messages: {example}}}', or use `text` in place of `messages` for raw text without a chat "
        "template (in a config, the key is model.data.columns)"
    )


def _holds_questions(value: object) -> bool:
    """Return whether a value is a list of objects that have a question, at any depth, as SQuAD's `paragraphs` is."""
    first = value[0] if isinstance(value, list) and value else None
    return isinstance(first, dict) and ("question" in first or any(map(_holds_questions, first.values())))


def _of_chat(known: dict, key: str) -> Reading:
    messages = as_chat(known[key])
    if key == "prompt" and messages[-1]["role"] == "assistant":
        raise ValueError(
            "the chat ends with the assistant's answer; remove that message, or use it as the reference answer "
            "with --columns '{messages: prompt}'"
        )
    prompt, last = _without_answer(messages)
    answer, column = _first(known, _ANSWERS)
    if answer is MISSING and last is not MISSING:
        answer, column = last, LAST_MESSAGE
    if answer is MISSING:
        answer, column = _first({**known, key: None}, RESPONSES + _SOLUTIONS)
    return Reading(prompt, (key,), answer, column, last, messages[len(prompt) :])


def _without_answer(messages: list[dict]) -> tuple[list[dict], object]:
    end = len(messages)
    while end and messages[end - 1]["role"] == "assistant":
        end -= 1
    if end == 0:
        raise ValueError("the chat has only assistant messages; add a user message")
    last = [answer_text(each) for each in messages[end:]]
    answer = "\n\n".join(last)
    return messages[:end], answer if answer.strip() else MISSING  # some leave an empty message for the model


def answer_text(message: dict) -> str:
    """An assistant message as a text for rewards: its content, or else its tool calls as JSON."""
    calls = message.get("tool_calls")
    return message["content"] or (json.dumps(calls, ensure_ascii=False, default=str) if calls else "")


def with_its_parts(reading: Reading, record: dict, first_choice: int | None, mapped: str | None) -> Reading:
    """Return the reading of a question that is a text under `messages`, with the options that the row has for it.

    A question that `--columns` has taken from the column `mapped` also gets its context and its input.
    """
    question = record.get("messages")
    if reading.columns != ("messages",) or not isinstance(question, str) or is_chat_in_json(question):
        return reading
    known = _with_nested_question({key: value for key, value in record.items() if value is not None})
    if mapped is not None:
        # A prepared prompt has its passage already. A single word may be in it by chance.
        held = [key for key, text in known.items() if isinstance(text, str) and " " in text and text in question]
        lacking = {key: value for key, value in known.items() if key not in held}
        question, parts = _joined({**lacking, mapped: question}, mapped)
        used = ("messages", *(part for part in parts if part != mapped))
        reading = replace(reading, prompt=as_chat(question), columns=used)
    try:
        options, columns = options_of(known)
        right = right_option(known, options, columns, first_choice) if options else None
    except ValueError:  # they are not options, and naming the question alone is the advice for that
        return reading
    chat = as_chat(with_options(question, options)) if options else reading.prompt
    answer, column = right or (reading.answer, reading.answer_column)
    return replace(reading, prompt=chat, columns=(*reading.columns, *columns), answer=answer, answer_column=column)


def _joined(known: dict, question: str) -> tuple[str, list[str]]:
    """Return the text of the column `question` with its context and its input, and the columns that make it."""
    alone = f"'{{messages: \"{{{question}}}\"}}'"
    others = {key: value for key, value in known.items() if key != question}
    topic, given = _column(others, _BEFORE), _column(others, _BEHIND)
    if topic is None and (body := _column(others, ("body",))) and isinstance(known[body], str):
        raise ValueError(
            f'"{body}" may or may not belong to the prompt; to put it before the question, as SVAMP needs, give '
            f"--columns '{{context: {body}}}', and to leave it out, {alone}"
        )
    is_input = question.lower() in ("instruction", "definition") and str(topic).lower() == "context"
    for column in (each for each in (topic, given) if each and not isinstance(known[each], str)):
        raise ValueError(
            f'the "{column}" to the "{question}" is a {type(known[column]).__name__}; name the question alone with '
            f"--columns {alone}, or join texts: '{{messages: \"{{...}} {{{question}}}\"}}'"
        )
    columns = [each for each in ([question, given, topic] if is_input else [topic, question, given]) if each]
    return "\n\n".join(dict.fromkeys(known[column] for column in columns if known[column].strip())), columns


def _of_question(known: dict, question: str, first_choice: int | None) -> Reading:
    text, columns = _joined(known, question)
    options, option_columns = options_of(known)
    right = right_option(known, options, option_columns, first_choice) if options else None
    answer, column = right or _first(known, _ANSWERS + RESPONSES + _SOLUTIONS)
    chat = as_chat(with_options(text, options) if options else text)
    if isinstance(known.get("history"), list) and known["history"]:
        chat, columns = [*as_chat(known["history"]), *chat], ["history", *columns]
    return Reading(chat, (*columns, *option_columns), answer, column, _first(known, RESPONSES)[0])


def _column(known: dict, names: tuple[str, ...]) -> str | None:
    """The first of these columns that a record has, in any spelling."""
    return next((column for _, column in _spelt(tuple(known), names)), None)


@functools.lru_cache(maxsize=1024)  # the records of a file have the same few keys
def _spelt(keys: tuple[str, ...], names: tuple[str, ...]) -> list[tuple[str, str]]:
    """Those of the names that may be found, each with the column or path as the record spells it."""
    found = {name: next((key for key in keys if key.lower() == name), None) for name in names}
    found |= {name: name for name in names if name.partition(".")[0] in keys}
    return [(name, column) for name, column in found.items() if column]


def _first(known: dict, names: tuple[str, ...]) -> tuple[object, str]:
    return next(_each(known, names), (MISSING, ""))


def _each(known: dict, names: tuple[str, ...]) -> Iterator[tuple[object, str]]:
    for name, column in _spelt(tuple(known), names):
        value = find(known, column)
        is_rejected = name == "completion" and known.get("label") is False
        if value is not MISSING and value is not None and not is_rejected:
            is_message = name in RESPONSES + _SOLUTIONS and not is_data(value) and is_valid_chat(value)
            yield answer_text(as_chat(value)[-1]) if is_message else value, column


def whole_answer(record: dict) -> tuple[object, str]:
    """A response or a solution that stands beside the prompt, and its column; `MISSING` if there is none."""
    return _first({key: value for key, value in record.items() if value is not None}, RESPONSES + _SOLUTIONS)


def references_in(record: dict) -> Iterator[tuple[object, str]]:
    """All that a response could be graded against, each with its column, in the order of a prompt's."""
    return _each(record, _ANSWERS + RESPONSES + _SOLUTIONS)


def is_implicit_reference(column: str) -> bool:
    """Whether a `Reading.answer_column` is a place that responses have, too."""
    return column.lower() in (*RESPONSES, "chosen", LAST_MESSAGE, END_OF_TEXT)


def without_end(text: str) -> str:
    """A text without the whitespace and the end tokens of well-known models after it."""
    stripped = text.rstrip()
    return _TEXT_ENDS.sub("", stripped) if stripped.endswith(">") else stripped


def split_at_marks(text: str, marks: AnswerMarks) -> tuple[str, str] | None:
    """Return a rendered chat's prompt and its last answer; None unless the chat ends with a finished answer."""
    before, header, last = text.rpartition(marks[0])
    answer, end, rest = last.partition(marks[2])
    # Gemma 4 has a tool's result within the model's turn, and no model may learn to write that.
    is_last = not without_end(rest.replace(marks[2], "")) and "<|tool_response>" not in answer
    return (before + header, answer) if header and end and is_last and answer.strip() else None


def _split_at_known_marks(text: str) -> tuple[str, str] | None:
    """Return the result of `split_at_marks` for the marks of well-known chat templates."""
    begins = list(_TURN_OF_MODEL.finditer(text))
    if not begins:
        return None
    prompt, last = text[: begins[-1].end()], text[begins[-1].end() :]
    answer = _TEXT_ENDS.sub("", last)
    is_whole, goes_on = _ENDS_A_TURN.search(last), _ENDS_A_TURN.search(answer)
    return (prompt, answer) if is_whole and not goes_on and answer.strip() else None


def _without_end(reading: Reading, marks: AnswerMarks | None) -> Reading:
    """A text that ends with the model's whole answer, as for training on both, up to that."""
    parts = (marks and split_at_marks(reading.prompt, marks)) or _split_at_known_marks(reading.prompt)
    if not parts:
        return reading
    prompt, answer = parts
    if reading.answer_column and reading.answer_column.lower() in _ANSWERS:
        return replace(reading, prompt=prompt, response=answer.strip())
    reference = answer.removeprefix(marks[1]) if marks else answer
    return Reading(prompt, reading.columns, reference.strip(), END_OF_TEXT, answer.strip())


def _is_answered(text, known: dict, question: str) -> bool:
    """Whether `text` is the question and its answer, rendered for training on both."""
    answer, _ = _first(known, RESPONSES + _SOLUTIONS + _ANSWERS)
    if not (isinstance(text, str) and isinstance(answer, str) and isinstance(known.get(question), str)):
        return False
    text, answer = _TEXT_ENDS.sub("", text), answer.strip()
    before = text.removesuffix(answer)
    return bool(answer) and text != before and known[question].strip() in before and bool(_ANSWER_BEGINS.search(before))
