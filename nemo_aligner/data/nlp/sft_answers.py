"""Builds the assistant message that SFT learns from a row's response, solution or reference answer.

All functions raise ValueError with the problem and its fix, without the place in the file.
"""

from collections.abc import Mapping

from nemo_aligner.common.log import warn_once
from nemo_aligner.data.chat.call_formats import parameters_of
from nemo_aligner.data.chat.messages import assistant_message, numbered, tools_of, with_call_ids
from nemo_aligner.data.chat.reasoning import reasoning_of
from nemo_aligner.data.nlp.chats import as_chat, is_valid_chat, literal
from nemo_aligner.data.nlp.columns import MISSING, find, parsed
from nemo_aligner.data.nlp.original_columns import AS_WRITTEN
from nemo_aligner.data.nlp.prompt_forms import RESPONSES, Reading, answer_text, whole_answer
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.data.nlp.reference_calls import reference_calls, without_null_arguments
from nemo_aligner.data.nlp.response_columns import reasoning_in, unwrap
from nemo_aligner.data.nlp.structured_values import (
    as_json,
    is_data,
    is_list_of_numbers,
    is_messages,
    may_be_message,
    may_be_samples,
)
from nemo_aligner.data.nlp.tool_datasets import without_hermes_markup
from nemo_aligner.errors import one_line

_USE_ROLLOUTS = "train on it with --rollouts"


def calls_to_learn(record: dict, reading: Reading) -> dict | None:
    """Return a row's SFT target as an assistant message with tool calls; None if the target is not a tool call.

    The message is blank if the row has tools and only an empty list of calls, since there is no reply to learn.

    Args:
        record, reading: the results of `prompt_records.read` for the row.
    """
    value, column = whole_answer(record)
    in_column = parsed(find(record, column)) if column else []
    messages = reading.last_messages or (as_chat(in_column) if is_valid_chat(in_column) else [])
    if messages and tools_of(record):
        messages, _ = without_hermes_markup(list(messages), tools_of(record))
    if len(messages) == 1 and messages[0].get("tool_calls") and messages[0].get("weight") != 0:
        return with_call_ids(messages)[0]
    if messages or not tools_of(record):
        return None
    target = value if column and not _is_empty_cell(value, record) else record.get("answer")
    if not isinstance(parsed(target), (list, dict)) and target != "":  # a text is learned as it is written
        return None
    try:
        calls = reference_calls({**record, "answer": target})
    except ValueError:  # it is other data
        return None
    if not calls:
        warn_once('SFT leaves out the rows whose reference is an empty list of calls; put a reply under "response"')
    elif not any(call.arguments or call.name in parameters_of(tools_of(record)) for call in calls):
        return None  # data that merely has the key "name"
    calls = calls if isinstance(target, str) else without_null_arguments(calls)
    reasoning = reasoning_in(record) if calls else ""
    return {**assistant_message("", numbered(calls)), **({"reasoning_content": reasoning} if reasoning else {})}


def answer_to_learn(record: dict, reading: Reading, form: RecordForm) -> dict:
    """Return a row's SFT target: an assistant message with `content`, and `reasoning_content` if there is any.

    A number, a list or an object is learned whole, as JSON, unless it may hold alternatives; see `chosen_target`.

    Args:
        record, reading: the results of `prompt_records.read` for the row.

    Raises:
        ValueError: if there is no answer, or it is a list that may hold alternatives.
    """
    if reading.last_messages and "tool_calls" in reading.last_messages[-1]:
        raise ValueError(f"the chat ends in a tool call, which is not a text to learn; {_USE_ROLLOUTS}")
    value, column = whole_answer(record)
    if reading.response is not MISSING and (reading.last_messages or reading.response != value):
        value, column = reading.response, ""
    elif value is MISSING or _is_empty_cell(value, record):
        value, column = record.get("answer"), reading.answer_column
    if column in RESPONSES and "{" in dict(form.columns).get(column, ""):  # a template's text is never a chat
        text, reasoning = record[column], reasoning_in(record)
    else:
        messages = _last_messages(record, column, form) if column else reading.last_messages
        if any(each.get("weight") == 0 for each in messages):
            raise ValueError(
                f'the last answer has "weight": 0, so the row\'s target is an earlier turn; {_USE_ROLLOUTS}'
            )
        text, of_reply = _text(value, column, form) if not messages else ("\n\n".join(map(answer_text, messages)), {})
        reasoning = "\n\n".join(filter(None, map(reasoning_of, messages)))
        reasoning = reasoning or reasoning_in({**{key.lower(): x for key, x in record.items()}, **of_reply})
    if not isinstance(text, str) or not text.strip():
        raise ValueError(_lack_of_answer(record, reading, text))
    return {"role": "assistant", "content": text, **({"reasoning_content": reasoning} if reasoning else {})}


def _is_empty_cell(response: object, record: dict) -> bool:
    """Return whether a row with tools has a blank response beside its reference, as a table has for a call."""
    return isinstance(response, str) and not response.strip() and bool(record.get("answer") and tools_of(record))


def chosen_target(value: object, column: str, form: RecordForm) -> str:
    """Return the SFT target text for a structured value (a number, a list or an object) in `column`.

    The target is the whole value as JSON, unless the value may be a list of alternatives. For a list of reference
    answers, the target is the first entry if there is only one, or if `form.accepted_answers` is set; with
    `form.whole_lists`, it is the whole list.

    Raises:
        ValueError: for other data that could be meant as one message, or as several answers.
    """
    is_response = column.lower() in RESPONSES
    if may_be_message(value):
        part, entries = "content", []
    elif (
        (is_response and not may_be_samples(value))
        or (not is_response and form.whole_lists)
        or (form.accepted_answers and not form.several_answers and is_list_of_numbers(value))
    ):
        return as_json(value)
    elif isinstance(value, list) and value and not any(isinstance(x, (list, dict)) for x in value):
        part, entries = "0", value
    elif isinstance(value, Mapping) and column == "answers" and isinstance(value.get("text"), list):  # SQuAD
        part, entries = "text.0", value["text"]
    else:
        return as_json(value)
    if not is_response and entries and entries[0] not in (None, "") and (len(entries) == 1 or form.accepted_answers):
        if not form.accepted_answers:
            whole = as_one_response(column, form)
            warn_once(f'where "{column}" is a list with one entry, SFT learns that entry without brackets; {whole}')
        return entries[0] if isinstance(entries[0], str) else as_json(entries[0])
    name, what = dict(form.columns).get(column, column), "content" if part == "content" else "first entry"
    advice = f"for its {what}, --columns '{{response: {name}.{part}}}'"
    raise _ambiguous(value, column, form, "of which all or a part may be the target", advice)


def as_one_response(column: str, form: RecordForm) -> str:
    """Return advice for an error or warning: the `--columns` mapping that makes all of `column` one JSON response."""
    name = dict(form.columns).get(column, column)
    return f"to use all of it as JSON, pass --columns '{{response: \"{{{name}}}\"}}'"


def _ambiguous(value: object, column: str, form: RecordForm, problem: str, advice: str) -> ValueError:
    name, kind = dict(form.columns).get(column, column), "a list" if isinstance(value, list) else "an object"
    shown = one_line(repr(value), 60)
    return ValueError(f'"{name}" is {kind}, {shown}, {problem}; {as_one_response(column, form)}; {advice}')


def _text(value: object, column: str, form: RecordForm) -> tuple[object, dict]:
    """Convert a column's `value` to the SFT target text, and return the text with a dict of metadata.

    The dict has the finish reason and reasoning of an API reply, and is otherwise empty. A value that holds no text,
    such as None, is returned as it is. Raises ValueError for an ambiguous list or object.
    """
    if form.several_answers and isinstance(value, str) and column.lower() not in (*RESPONSES, ""):
        listed = literal(value) if value.startswith("[") else None  # as in a CSV file
        value = listed if may_be_samples(listed) or is_list_of_numbers(listed) else value
    if not is_data(value):
        text, of_reply = unwrap(value)
        if isinstance(value, (list, dict)) and not isinstance(text, str):
            raise _ambiguous(value, column, form, "which looks like a failed request", "else remove the row")
        return text, of_reply
    return chosen_target(value, column, form), {}


def _last_messages(record: dict, column: str, form: RecordForm) -> list[dict]:
    """Return the assistant messages with which the chat in `column` ends; [] if the column holds no messages.

    Raises ValueError if the column has tool calls, a response of several turns, or messages that the prompt lacks.
    """
    value = parsed(find(record, column))
    if not isinstance(value, (list, dict)) or not is_messages(value):
        return []
    chat = as_chat([{"role": "assistant", **each} if "from" not in each else each for each in _listed(value)])
    first = next((index + 1 for index in reversed(range(len(chat))) if chat[index]["role"] != "assistant"), 0)
    has_earlier_turns = column.lower() in RESPONSES and any(each["role"] == "assistant" for each in chat[:first])
    if has_earlier_turns or any("tool_calls" in each for each in chat[first:]):
        raise ValueError(f'"{column}" has tool calls or several turns; {_USE_ROLLOUTS}, as the column "response"')
    prompt = str(record.get("text") or "") + "".join(each["content"] for each in record.get("messages", ()))
    if any(each["content"].strip() not in prompt for each in chat[:first] if each["role"] != "system"):
        advice = f"as the chat to train on, --columns '{{messages: {dict(form.columns).get(column, column)}}}'"
        raise _ambiguous(value, column, form, "with messages that the prompt lacks", advice)
    return chat[first:]


def _listed(value: list | dict) -> list:
    return value if isinstance(value, list) else [value]


def _lack_of_answer(record: dict, reading: Reading, answer: object) -> str:
    found = "" if answer is None else f", and the answer is {one_line(repr(answer), 60)}"
    others = [key for key, value in record.items() if isinstance(value, str) and key not in reading.columns]
    others = [key for key in others if record[key].strip() and key != AS_WRITTEN]
    return (
        f'no text under "response" or "answer"{found}; put the target text there, or name its column: add an '
        f"entry such as {{answer: {others[0] if others else '...'}}} to the mapping --columns (model.data.columns)"
        + (f"; the row's other texts are under {', '.join(others[1:])}" if others[1:] else "")
    )
