"""Finds the choice that a response states before or within its explanation: "B. Nitrogen", "Option B is correct"."""

import re
from collections.abc import Mapping

from nemo_aligner.rewards.extraction.choices import as_words
from nemo_aligner.rewards.extraction.prose import CORRECTION, HEDGE, THEREFORE, sentences

_LABEL = r"(?i:(?:option|choice) )?\(?([A-J])\)?"
_OPENING = re.compile(rf"{_LABEL}(?:(?<=\))|[.:]|$) ?(.*)")
_VERDICT = re.compile(rf"{_LABEL} is (?:the )?(?:correct|right|best)(?: answer| choice| option| one)?\b(?!\?)")
_MARKUP = re.compile(r"[*#$]+|\\(?:math|text)(?:bf|rm|it)?\{(\(?[A-J]\)?)\}")
_LONGEST_LEAD_IN = 8  # words


def stated_choice(said: str, options: Mapping[str, str]) -> str | None:
    """Return the label that the response opens with or calls correct; None unless it clearly commits to one.

    It does not commit if it treats a second option in the same way, as a review of all options does, or if a later
    sentence corrects it, hedges, or concludes with another label.
    """
    said = _MARKUP.sub(r"\1", said)
    parts, lines = sentences(said), [line.strip() for line in said.strip().splitlines()]
    labels = {found[1] for part in parts if (found := _VERDICT.match(part))}
    if lines and _opening_label(lines[0], options):
        labels |= set(filter(None, (_opening_label(line, options) for line in lines)))
    if len(labels) != 1 or (label := labels.pop()) not in options:
        return None
    other = re.compile(rf"(?<![\w'])(?!{label})[{''.join(map(re.escape, options))}](?!\w)")
    if any(CORRECTION.match(part) or _offers_another(part, other) for part in parts):
        return None
    return label


def _opening_label(line: str, options: Mapping[str, str]) -> str | None:
    """Return the label of a line that has only an option's label, or that label and the option's own text."""
    found = _OPENING.fullmatch(line)
    return found[1] if found and as_words(found[2]) in ("", as_words(options.get(found[1], ""))) else None


def _offers_another(sentence: str, other_label: re.Pattern[str]) -> bool:
    """Return whether a sentence leads to another label with "so", "or" or "maybe", and does not reject it."""
    found = other_label.search(sentence)
    if found is None or re.search(r"\b(?:incorrect|wrong|not)\b", sentence):
        return False
    before = sentence[: found.start()]
    return len(before.split()) <= _LONGEST_LEAD_IN and bool(THEREFORE.match(before) or HEDGE.search(before))
