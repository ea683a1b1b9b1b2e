"""Finds the choice that a response states before or within its explanation: "B. Nitrogen", "Option B is correct"."""

import re
from collections.abc import Mapping, Sequence

from nemo_aligner.rewards.extraction.choices import as_words
from nemo_aligner.rewards.extraction.prose import CORRECTION, HEDGE, THEREFORE, first_sentence, sentences

_LABEL = r"(?i:(?:option|choice) )?\(?([A-J]|[a-j](?=\)))\)?"
_LABELLED = re.compile(rf"{_LABEL}(?:(?<=\))|[.:]|$) ?(.*)")
_BARE = re.compile(r"It(?:'s| is) \(?([A-J])\)?(?:[.!]|$)")
_LEAD_IN = re.compile(r" (?:is|are|was|would be):? (?=(?i:option )?\(?[A-J][).:] )")
_VERDICT = re.compile(rf"{_LABEL} is (?:the )?(?:correct|right|best)(?: answer| choice| option| one)?\b(?!\?)")
_MARKUP = re.compile(r"[*#$]+|\\(?:math|text)(?:bf|rm|it)?\{(\(?[A-J]\)?)\}")
_ASIDE = re.compile(r" \([^()]*\)\W*$")
_REJECTION = re.compile(r"\b(?:incorrect|wrong|not|only)\b|n't\b")
_LONGEST_LEAD_IN = 8  # words
UNCLEAR = ""


def stated_choice(said: str, options: Mapping[str, str]) -> str | None:
    """Return the label that the response opens with or calls correct; None unless it clearly commits to one.

    It does not commit if it treats a second option in the same way, as a review of all options does, or if a later
    sentence hedges or concludes with another label. If it begins a correction without a label, the result is `UNCLEAR`.
    """
    said = _MARKUP.sub(r"\1", said)
    parts, lines = sentences(said), [line.strip() for line in said.splitlines() if line.strip()]
    labels = {found[1] for part in parts if (found := _VERDICT.match(part))} | _opening_labels(lines, options)
    if len(labels) != 1 or (label := labels.pop()) not in options:
        return None
    other = re.compile(rf"(?<![\w'])(?!{label})[{''.join(map(re.escape, options))}](?!\w)")
    if any(_offers_another(part, other) for part in parts):
        return None
    corrections = [index for index, part in enumerate(parts) if CORRECTION.match(part)]
    if corrections:
        return None if other.search(" ".join(parts[corrections[0] :])) else UNCLEAR
    return label


def _opening_labels(lines: Sequence[str], options: Mapping[str, str]) -> set[str]:
    """Return the label with which a response opens, and those of all other options that it treats in the same way."""
    whole = [_label_of(line, options, is_whole=True) for line in lines]
    begun = [_label_of(line, options, is_whole=False) for line in lines]
    for index, line in enumerate(lines[:2]):  # a greeting or a lead-in may have a line of its own
        lead_in = _LEAD_IN.search(line)
        if index == 0 and (label := whole[0] or (bare[1] if (bare := _BARE.match(line)) else None)):
            return {label, *filter(None, whole)}
        if lead_in and not _is_reserved(line[: lead_in.end()]):
            sentence = line[lead_in.end() :]
            if label := _label_of(sentence, options, is_whole=False):
                return {label, *filter(None, whole)}
        if whole[index] or (index == 0 and begun[0]):
            return set(filter(None, begun)) | {found[1].upper() for each in lines if (found := _LABELLED.match(each))}
    return set()


def _label_of(line: str, options: Mapping[str, str], is_whole: bool) -> str | None:
    """Return the label of a line that begins with an option's label and its own text.

    With `is_whole`, the line has nothing else, or only the label. Without it, the rest of that sentence may only
    affirm the option, and the line must name no other label in the same way.
    """
    if (found := _LABELLED.fullmatch(line)) is None:
        return None
    label, rest = found[1].upper(), found[2]
    text = as_words(options.get(label, ""))
    if is_whole:
        return label if text in (as_words(rest), as_words(_ASIDE.sub("", rest))) or not as_words(rest) else None
    sentence = first_sentence(rest)
    has_second = re.search(rf"(?<!\w)\(?(?!{label})[A-J][).:] ", rest)
    begins = bool(text) and f"{as_words(sentence)} ".startswith(f"{text} ")
    is_longer = any(
        len(other) > len(text) and as_words(sentence).startswith(other) for other in map(as_words, options.values())
    )
    return label if begins and not (is_longer or has_second or _is_reserved(sentence)) else None


def _is_reserved(text: str) -> bool:
    return bool(_REJECTION.search(text) or HEDGE.search(text) or "?" in text or re.search(r"(?i)\bif\b", text))


def _offers_another(sentence: str, other_label: re.Pattern[str]) -> bool:
    """Return whether a sentence leads to another label with "so", "or" or "maybe", and does not reject it."""
    found = other_label.search(sentence)
    if found is None or re.search(r"\b(?:incorrect|wrong|not)\b", sentence):
        return False
    before = sentence[: found.start()]
    return len(before.split()) <= _LONGEST_LEAD_IN and bool(THEREFORE.match(before) or HEDGE.search(before))
