"""Recognizes one answer that is stated twice: in two forms, or as a value and as the label of its choice."""

import re
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction

from nemo_aligner.rewards.extraction.literals import is_literal, without_fonts
from nemo_aligner.rewards.extraction.number_words import spelled_numbers
from nemo_aligner.rewards.extraction.rationals import parse_rational
from nemo_aligner.rewards.extraction.units import split_unit

_LABEL = re.compile(r"(?i:option |choice )?\(?([A-J])\)?")
_MARKUP = re.compile(r"(?<!\\)\\[,;:! ()\[\]]|\\?\$|\*\*|~")
_TWO_FORMS = re.compile(r"(\([A-J]\)|[A-J]\))\s*(.+)|(.+) \(([^()]+)\)|(.+?),? (?:or|i\.e\.,?) (.+)")
_QUANTITY = re.compile(r"(.*[\d}]) ?(\\?%|\u00b0|[^\W\d]\D*|)")
_MAX_CHARACTERS = 200  # of an answer that can restate another


def stated_label(answer: str) -> str | None:
    """Return the letter of an answer that is only a multiple-choice label, such as "(B)"; otherwise None."""
    found = _LABEL.fullmatch(_bare(answer))
    return found[1] if found else None


def all_agree(
    stated: Sequence[str],
    references: Sequence[str],
    options: Mapping[str, str],
    is_correct: Callable[[str], bool],
    restates: Callable[[str], bool] | None = None,
) -> bool:
    """Return whether one of the `stated` answers is correct, and all the others are forms of the same answer.

    Args:
        options: the choices' texts by label; empty if the prompt lists none.
        restates: recognizes further forms of the reference answer, which do not count as an answer on their own.
    """
    if options and any(_is_mislabelled(answer, options) for answer in stated):
        return False
    correct: list[str] = []
    others: list[str] = []
    for answer in dict.fromkeys(stated):
        if is_correct(answer):
            correct.append(answer)
            continue
        for form in _forms(answer):
            (correct if form != answer and is_correct(form) else others).append(form)
    if not others:
        return bool(correct)
    labels = {label for answer in (*correct, *others) if (label := stated_label(answer))}
    has_correct_label = len(others) > 1 and stated_label(references[0]) in labels
    if len(labels) > 1 or not (correct or has_correct_label):
        return False

    def resolve(answer: str) -> str:
        return options.get(stated_label(answer) or "", answer)

    def agrees(answer: str) -> bool:
        text = resolve(answer)
        # The exact text of a choice names that choice, even if another one has the same number with a unit.
        named = _labels_of(text, options)
        if named and labels - named:
            return False
        if any(_is_same(text, resolve(reference)) for reference in references):
            return True
        return (text != answer and is_correct(text)) or (restates is not None and restates(text))

    conflicts = {_bare(answer) for answer in others if not agrees(answer)}
    if len(conflicts) != 1 or options:
        return not conflicts
    # Without the list of choices, one number and one label cannot contradict each other.
    pair = conflicts.pop(), references[0]
    return any(stated_label(one) and _quantity(other)[0] is not None for one, other in (pair, pair[::-1]))


def is_value_of(answer: str, label: str, options: Mapping[str, str]) -> bool:
    """Return whether `answer` is a number that equals the multiple-choice option `label` and no other option.

    For example, 10 is the value of "$10.00" and of "10 m".
    """
    if _quantity(answer)[0] is None:
        return False
    return [each for each, option in options.items() if _is_same(answer, option)] == [label]


def _labels_of(text: str, options: Mapping[str, str]) -> set[str]:
    return {label for label, option in options.items() if is_literal(_bare(text), _bare(option))}


def _is_mislabelled(answer: str, options: Mapping[str, str]) -> bool:
    """Return whether an answer such as "B (5)" has the label of one choice and the text of another."""
    forms = _forms(answer)
    labels = {label for form in forms if (label := stated_label(form))}
    named = {label for form in forms if not stated_label(form) for label in _labels_of(form, options)}
    return bool(labels and named) and labels.isdisjoint(named)


def _forms(answer: str) -> list[str]:
    """Split an answer such as "(B) 42", "1/2 (0.5)" or "1/2 or 0.5" into its two forms. Other answers stay whole."""
    found = _TWO_FORMS.fullmatch(_bare(answer)) if len(answer) <= _MAX_CHARACTERS else None
    return [form for form in found.groups() if form] if found else [answer]


def _is_same(one: str, other: str) -> bool:
    if label := stated_label(one):
        return label == stated_label(other)
    (value, unit), (other_value, other_unit) = _quantity(one), _quantity(other)
    if value is None or other_value is None:
        return is_literal(_bare(one).casefold(), _bare(other).casefold())
    return value == other_value and (not unit or not other_unit or is_literal(unit, other_unit))


def _quantity(answer: str) -> tuple[Fraction | None, str]:
    """Return the rational value of an answer and the unit or words after it; (None, "") if it has no such value."""
    text = _bare(answer)
    if len(text) > _MAX_CHARACTERS:
        return None, ""
    if text.isalpha():
        text = "".join(spelled_numbers(text))
    found = _QUANTITY.fullmatch(text)
    if not found or (value := parse_rational(found[1])) is None:
        return None, ""
    if found[2].endswith("%"):
        return value / 100, ""
    is_variable = found[2][:1].isalpha() and split_unit(text)[0] == text  # 30x
    return (None, "") if is_variable else (value, found[2])


def _bare(answer: str) -> str:
    return " ".join(_MARKUP.sub(" ", without_fonts(answer)).split()).rstrip(".,; ").strip('" ')
