"""Questions with answers to choose from, as MMLU, ARC and others have them."""

import re
from itertools import takewhile

from nemo_aligner.data.nlp.columns import parsed

_COLUMNS = ("choices", "options", "endings")
_COLUMN = re.compile(r"[A-Z]|(?i:(?:op|opt|option|choice|ending)[ _]?(?:[a-j]|\d\d?))")  # of one option
_AS_WRITTEN = ("answerkey", "answer", "correct", "correct_option")  # a number there counts as the columns' names do
_RIGHT = (
    "answerkey",
    "answer_idx",
    "answer_index",
    "answer",
    "cop",
    "label",
    "correct",
    "correct_option",
    "target",
    "gold",
)
KNOWN = frozenset([*_COLUMNS, *_RIGHT])
_LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"


def may_be_option(column: str) -> bool:
    """Whether options may stand there, or which is right."""
    return column.lower() in KNOWN or bool(_COLUMN.fullmatch(column))


def options_of(record: dict) -> tuple[dict[str, str], tuple[str, ...]]:
    """The options by their labels, and the columns that have them; nothing if there are none.

    Raises:
        ValueError: they are in a form that nobody knows.
    """
    column = next((key for name in _COLUMNS for key in record if key.lower() == name), None)
    if column is None:
        columns = tuple(key for key in record if _COLUMN.fullmatch(key) and isinstance(record[key], (str, int, float)))
        letters = "".join(takewhile(record.__contains__, _LETTERS))  # a lone "Q" or "N" is no option
        columns = tuple(key for key in columns if len(key) > 1 or key <= "J" or key in letters)
        fewest = 3 if "A" in columns else 2  # A and B may be anything
        return (_labelled([str(record[key]) for key in columns]), columns) if len(columns) >= fewest else ({}, ())
    options = parsed(record[column])
    if isinstance(options, list) and options and all(isinstance(each, dict) and "text" in each for each in options):
        options = {key: [each[key] for each in options if key in each] for key in ("text", "label")}
    if isinstance(options, dict) and isinstance(options.get("text"), list):
        return _labelled(list(map(str, options["text"])), options.get("label")), (column,)
    if isinstance(options, dict) and all(isinstance(text, str) for text in options.values()):
        return options, (column,)
    if isinstance(options, list) and options and all(isinstance(text, (str, int, float)) for text in options):
        return _labelled(list(map(str, options))), (column,)
    raise ValueError(
        f'the options under "{column}" are {options!r:.60}; make them a list of texts, or name the question alone with '
        "--columns '{messages: COLUMN}'"
    )


def with_options(question: str, options: dict[str, str]) -> str:
    """The question, and a line for each option behind it unless it has them already."""
    if all(_is_listed(label, text, question) for label, text in options.items()):
        return question
    are_labelled = all(re.match(rf"\(?{re.escape(label)}\s?[).:]", text) for label, text in options.items())
    return "\n".join([question, *(text if are_labelled else f"{label}. {text}" for label, text in options.items())])


def _is_listed(label: str, text: str, question: str) -> bool:
    marker = rf"\b{re.escape(label)}\s?[).:]"
    text = re.sub(rf"^\(?{marker}", "", text).strip()
    return text in question and re.search(rf"{marker}\W*{re.escape(text)}", question) is not None


def right_option(record: dict, options: dict[str, str], columns: tuple[str, ...]) -> tuple[str, str] | None:
    """The label of the right option, and the column that says so; None if no column does.

    Args:
        columns: those of the options.

    Raises:
        ValueError: if it can be read in two ways, or is none of options that have a column each.
    """
    names, has_column_each = {key.lower(): key for key in record}, len(columns) > 1
    first = int(columns[0][-1]) if columns[0][-1].isdecimal() else 1
    for name in _RIGHT:
        label = label_of(record.get(names.get(name)), options, first if has_column_each and name in _AS_WRITTEN else 0)
        if label is not None:
            return label, names[name]
    answer = record.get(names.get("answer"))
    if has_column_each and answer not in (None, ""):
        raise ValueError(
            f"the answer {answer!r:.40} is not one of the options under {', '.join(columns)}; write its letter, or, if "
            "these are not options, name the question alone with --columns '{messages: COLUMN}'"
        )
    return None


def _labelled(texts: list[str], labels: list | None = None) -> dict[str, str]:
    """Label the options with letters, or with numbers from 1 if there are more options than letters."""
    default = _LETTERS if len(texts) <= len(_LETTERS) else range(1, len(texts) + 1)
    options = dict(zip(map(str, labels or default), texts, strict=False))
    if len(options) < len(texts):
        raise ValueError(f"{len(texts)} options have the labels {labels!r:.60}; give each option a label of its own")
    return options


def label_of(right, options: dict[str, str], first: int = 0) -> str | None:
    """The label of the right option; None if there is none.

    Args:
        right: its label, its text, or a number, that of the first option being `first`.

    Raises:
        ValueError: if it can be read in two ways.
    """
    labels, texts = list(options), list(options.values())
    if isinstance(right, list) and len(right) == 1:
        right = right[0]
    if isinstance(right, int) and not isinstance(right, bool):
        return labels[right - first] if 0 <= right - first < len(labels) else None
    if not isinstance(right, str):
        return None
    right = right.strip()
    if right in labels:
        return right
    by_text = labels[texts.index(right)] if right in texts else None
    by_number = label_of(int(right), options, first) if right.isdecimal() else None
    if by_text and by_number and by_text != by_number:
        raise ValueError(
            f"the answer {right!r} may be an option or its number; write its letter, {by_text} or {by_number}"
        )
    return by_text or by_number
