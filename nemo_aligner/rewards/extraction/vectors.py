"""Compares an answer with a vector or a matrix, entry by entry. As a formula, [2, 2] would be an interval, or 2."""

import re

from nemo_aligner.rewards.extraction.values import ValueMatcher

VECTOR_IN_PROSE = re.compile(r"\[\[.*\]\]|\[[^\[\]]*,[^\[\]]*\]|\([^()]*,[^()]*\)")
_SPACING = re.compile(r"\\left|\\right|\\[,;!]|\$")
_NAME = re.compile(r"^(?:\([\w ,]+\) *|[^=!<>,]{1,20})= *")
_BETWEEN_ENTRIES = re.compile(r",? *(?:\\text\{ *and *\}| and )|,")
_ENVIRONMENT = re.compile(r"[(\[]?\s*\\begin\{([pb]?matrix|array)\}(?:\{[clr]+\})?(.*)\\end\{\1\}\s*[)\]]?", re.DOTALL)
_BETWEEN_ROWS = re.compile(r"(?<=[\])])\s*,\s*(?=[\[(])")
_BRACKETS = {"[": "]", "(": ")", r"\langle": r"\rangle"}


def is_vector(text: str, reference: list, tolerance: float) -> bool:
    """Return whether a text has the numbers of a list, or of a list of rows, in their order and shape.

    A list may be written as a row or as a column. `tolerance` is the absolute error that an entry may have.
    """
    rows = _rows(_NAME.sub("", _SPACING.sub("", text).strip(" .*\n")))
    is_matrix = isinstance(reference[0], list)
    if not is_matrix and all(len(row) == 1 for row in rows):
        rows = [[entry for (entry,) in rows]]
    expected = reference if is_matrix else [reference]
    if list(map(len, rows)) != list(map(len, expected)):
        return False
    entries = (_NAME.sub("", entry.strip()) for row in rows for entry in row)
    pairs = zip(entries, (number for row in expected for number in row), strict=True)
    return all(ValueMatcher([str(number)], "", entry, tolerance).equals(entry) for entry, number in pairs)


def _rows(text: str) -> list[list[str]]:
    if environment := _ENVIRONMENT.fullmatch(text):
        return [row.split("&") for row in environment[2].split("\\\\") if row.strip()]
    return [_BETWEEN_ENTRIES.split(_within_brackets(row)) for row in _BETWEEN_ROWS.split(_within_brackets(text))]


def _within_brackets(text: str) -> str:
    for opening, closing in _BRACKETS.items():
        if text.startswith(opening) and text.endswith(closing):
            return text[len(opening) : -len(closing)].strip()
    return text
