"""What prompts have as their right answer, in the forms in which data sets are published."""

import json
import re
from collections.abc import Iterator, Mapping, Sequence

from nemo_aligner.data.chat.python_text import python_literal
from nemo_aligner.data.nlp.choices import are_listed, label_of, options_of, without_labels
from nemo_aligner.data.nlp.structured_values import as_json, is_list_of_numbers
from nemo_aligner.rewards.extraction.answers import question_of, solution_answers
from nemo_aligner.rewards.extraction.choices import inline_options, listed_options, shows_options
from nemo_aligner.rewards.extraction.latex_numbers import with_plain_numbers
from nemo_aligner.rewards.extraction.prose import with_plain_punctuation

# Where SQuAD, TriviaQA and DROP have answers within an object.
_WITHIN = ("text", "value", "aliases", "normalized_aliases", "spans")
# As pandas writes arrays into a table.
_OF_NUMPY = re.compile(r"array\((\[.*?\])(?:, dtype=\w+)?\)|(?<=['\"])\s+(?=['\"])", re.DOTALL)
_WORD = re.compile(r"(?<![\\A-Za-z])[A-Za-z]{2,}")  # but no command of LaTeX
_PLACEHOLDERS = ("proof", "notfound", "not found", "n/a", "nan", "null", "todo", "tbd", "see solution")
SEVERAL_ANSWERS = (
    "true: every list holds several answers, also one that is written as text; false: every reference is one answer; "
    "null: only a list of texts holds several"
)
_MOST_WORDS = 12  # of an answer that is no solution


def right_answers(answer: object, several: bool | None = None) -> list[str]:
    """Return the texts of the answers in a reference. Raises ValueError if it has none.

    Args:
        answer: a text, a number, a list, or an object that has answers as `text`, `value`, `aliases` or `spans`.
        several: True takes every list or object apart, also one that is written as text. False takes none apart. None
            takes a list or an object apart, unless it is a text or a list of numbers.
    """
    is_whole = is_list_of_numbers(answer) if several is None else not several
    if is_whole and isinstance(answer, list | dict):
        return list(dict.fromkeys([as_json(answer), str(answer)]))
    found = [text for text in dict.fromkeys(_texts(_typed(answer) if several else answer)) if text.strip()]
    if not found:
        raise ValueError(f"the prompt's answer is empty: {answer!r:.200}")
    return found


def is_list_as_text(answer: object) -> bool:
    """Return whether a reference is a text that may stand for several answers, as a list in a CSV file does."""
    if not isinstance(answer, str) or not re.search("['\"]", answer):
        return False
    try:
        return right_answers(answer, several=True) != [answer]
    except ValueError:  # it would hold no answer
        return False


def one_or_several(answer: object, meaning: str) -> ValueError:
    """Return the error that asks how to read an ambiguous reference. `meaning` says how several answers are graded."""
    return ValueError(
        f"the reference {answer!r:.60} may be one answer, or several, {meaning}; after its --reward, give "
        "--kwargs '{several_answers: true}' for several, or '{several_answers: false}' for one"
    )


def _texts(answer) -> Iterator[str]:
    if isinstance(answer, Mapping):
        held = [answer[key] for key in _WITHIN if key in answer]
        if not held:
            raise ValueError(
                f"the prompt's answer is an object without {', '.join(_WITHIN[:3])}: {answer!r:.200}; to compare JSON "
                "values, use --reward json_match, or for function calls, --reward tool_calls"
            )
        yield from _texts(held)
    elif isinstance(answer, Sequence) and not isinstance(answer, str):
        for each in answer:
            yield from _texts(each)
    elif isinstance(answer, bool):  # as in BoolQ
        yield from ("True", "true", "Yes", "yes") if answer else ("False", "false", "No", "no")
    elif answer is None or answer != answer:  # NaN is how pandas leaves a place empty
        yield ""
    else:
        yield str(answer)
        if isinstance(answer, float) and str(answer).endswith(".0"):  # what pandas makes of whole numbers
            yield str(int(answer))


def right_solutions(answer, several: bool | None = None) -> list[str]:
    """The same for mathematics, where each may be a whole solution: what that states as its answer.

    Raises:
        ValueError: if there is none, a placeholder, or a text that does not say where its answer is.
    """
    found = []
    texts = right_answers(answer, several)
    for text in texts[:1] if several is False else texts:
        if text.strip(" .").casefold() in _PLACEHOLDERS:
            raise ValueError(f"the prompt's answer is the placeholder {text!r}; remove the rows that have no result")
        stated = solution_answers(text)
        if not stated and len(_WORD.findall(re.sub(r"\$[^$]*\$|\\(?:begin|end)\{\w+\}", "", text))) > _MOST_WORDS:
            raise ValueError(
                f"the prompt's answer is a text without a marked result, {text!r:.100}; write that in \\boxed{{}}, "
                "after ####, or alone"
            )
        found += stated or [with_plain_punctuation(text)]
    return found


def right_choice(answer, record: Mapping, question: str) -> tuple[str, dict[str, str]]:
    """The label of the right choice; and the texts of all by their labels, as far as record or question have them.

    Args:
        answer: a label, a text, or the choice's place, counted from 0.

    Raises:
        ValueError: if it is none of these.
    """
    options = _options(record, question)
    (answer, *_) = answer if isinstance(answer, list) and len(answer) == 1 else [answer]
    if isinstance(answer, float) and answer.is_integer():
        answer = int(answer)
    right = answer.strip("() .\n\t") if isinstance(answer, str) else answer
    right = str(right) if str(right) in options else right  # of options that are numbered
    if options and (label := label_of(right, options)):
        return label, options
    if isinstance(right, int) and not isinstance(right, bool) and 0 <= right < 26:
        right = chr(ord("A") + right)
    if not isinstance(right, str) or not re.fullmatch(r"[A-Za-z]|\d", right):
        raise ValueError(f"answer={answer!r:.200} is neither a letter nor the index of a choice")
    return right.upper(), options


def offered_options(record: Mapping, question: str) -> dict[str, str]:
    """The texts of a prompt's choices by label, also if the question lists them within a line; empty without any."""
    options = _options(record, question)
    options = options if len(options) > 1 else inline_options(question)
    return {label: with_plain_numbers(text) for label, text in options.items()}


def _options(record: Mapping, question: str) -> dict[str, str]:
    try:
        return without_labels(options_of(record)[0]) or listed_options(question)
    except ValueError:  # a column of that name that has something else
        return listed_options(question)


def _typed(value):
    """`value`; or the object, or the list, that it is written as."""
    if not isinstance(value, str) or not re.match(r"""\s*[\[{][\s{]*["'\]}\d-]""", value):
        return value
    value = _OF_NUMPY.sub(lambda found: found[1] or ", ", value)
    for read in (json.loads, python_literal):
        try:
            found = read(value)
        except (ValueError, SyntaxError, MemoryError, RecursionError):
            continue
        is_list = isinstance(found, list) and all(isinstance(each, (str, dict, int, float)) for each in found)
        if isinstance(found, dict) or is_list:
            return found
    return value


def check_choice(record: Mapping) -> None:
    """Raise ValueError as `right_choice` does, and unless the prompt shows options with the right one among them."""
    answer, chat = record.get("answer"), record.get("messages", record.get("text"))
    if chat is None:  # a reward server's client may send no record of the prompt
        right_choice(answer, record, question_of(record))
        return
    prompt = chat if isinstance(chat, str) else "\n".join(message["content"] for message in chat)
    of_columns = _options(record, "")
    shown = of_columns if all(text.strip() in prompt for text in of_columns.values()) else {}
    numbered = ({str(number): text for number, text in enumerate(shown.values(), first)} for first in (0, 1))
    if not are_listed(shown, prompt) and any(are_listed(each, prompt) for each in numbered):
        raise ValueError(
            f"the prompt numbers its options, but their labels are {', '.join(shown)}, so a number would score 0; "
            "write these labels in the template, or map only the question, as in --columns '{question: COLUMN}'"
        )
    if shown or any(shows_options(prompt, label) for label in ("A", "1", str(answer).strip("() ."))):
        label, _ = right_choice(answer, record, question_of(record))
        if label in shown or shows_options(prompt, label):
            return
        raise ValueError(f"the answer {answer!r:.60} is not among the prompt's options; write the option's letter")
    raise ValueError(
        "the prompt shows no options, so multiple_choice would reward guessing; name the columns of the question and "
        "its options, as in --columns '{question: COLUMN, choices: COLUMN}' or '{question: COLUMN, option_a: COLUMN, "
        "option_b: COLUMN}'. If the right option always has the same column, first shuffle the options into one list. "
        "For labels without options, use --reward label"
    )
