"""Finds the choice that a response states before or within its explanation: "B. Nitrogen", "Option B is correct".

A stated choice outranks whatever an explanation mentions or computes. An answer that is exactly an option's text, such
as "Vitamin A", names that option. A box that holds no option does not outrank a later "Answer: B".
"""

import re
from collections.abc import Mapping, Sequence

from nemo_aligner.rewards.extraction import prose
from nemo_aligner.rewards.extraction.choices import UNCLEAR, as_words

_LABEL = r"(?i:(?:option|choice) )?\(?([A-J]|[a-j](?=\)))\)?"
_LABELLED = re.compile(rf"{_LABEL}(?:(?<=\))|[.:]| -|$) ?(.*)")
_BARE = re.compile(r"It(?:'s| is) \(?([A-J])\)?(?:[.!]|$)")
_LEAD_IN = re.compile(r"(.*) (?:is|are|was|would be):? (?=\(?[A-J][).:] )")
_VERDICT = re.compile(
    rf"{_LABEL} is (?:the )?(?:correct|right|best)\b(?!(?: answer| choice| option)?(?:\?|,? (?:only|if|for|but)\b))"
)
_MARKUP = re.compile(r"[*#$]+|\\(?:math|text)(?:bf|rm|it)?\{(\(?[A-J]\)?)\}")
_ASIDE = re.compile(r" \([^()]*\)")
_DISMISSAL = re.compile(
    r"(?:(?:This|That|It) [^,.]{0,25})?\b(?:incorrect|wrong|eliminate|ruled? out|is only|is not (?:it|the answer))"
    r"|No\b[.,]|On second thought",
    re.IGNORECASE,
)
# With such a question or option, an option that is a true statement need not be the answer.
_ASKS_FOR_FALSE = re.compile(r"\b(?:not (?:true|correct)|except|incorrect|false)\b", re.IGNORECASE)
_COMBINES = re.compile(r"(?:both|all|none)\b", re.IGNORECASE)
_FEW_WORDS = 8


def stated_choice(said: str, options: Mapping[str, str], question: str) -> str | None:
    """Return the label that the response opens with or calls correct; None unless it clearly commits to one.

    It does not commit if it treats a second option in the same way, as a review of all options does, or if it goes on
    to dismiss or correct it, or to conclude with another label. The result is `UNCLEAR` if it goes on to hedge, or
    with "actually", which may or may not begin a correction.
    """
    said = _MARKUP.sub(r"\1", said)
    parts, lines = prose.sentences(said), [line.strip() for line in said.splitlines() if line.strip()]
    is_direct = not _ASKS_FOR_FALSE.search(question) and not any(map(_COMBINES.match, options.values()))
    labels = {found[1] for part in parts if is_direct and (found := _VERDICT.match(part))}
    if not any(map(_DISMISSAL.match, parts[:4])):
        is_plain = is_direct and prose.without_negations(question) == question
        labels |= _opening_labels(lines, options, prose.content_words(question) if is_plain else set())
    if len(labels) != 1 or (label := labels.pop()) not in options:
        return None
    other = re.compile(rf"(?<![\w'])(?!{label})[{''.join(map(re.escape, options))}](?!\w)")
    corrections = [part for part in parts if prose.CORRECTION.match(part)]
    if any(_offers_another(part, other) for part in parts):
        return None
    if corrections:
        return UNCLEAR if all(x.startswith("Actually") and not other.search(x) for x in corrections) else None
    others = [f" {as_words(text)} " for key, text in options.items() if key != label]
    hedges = [as_words(part) for part in parts if prose.is_tentative(part) and len(part.split()) <= _FEW_WORDS]
    return UNCLEAR if any(text in f" {hedge} " for hedge in hedges for text in others) else label


def _opening_labels(lines: Sequence[str], options: Mapping[str, str], asked: set[str]) -> set[str]:
    """Return the label with which a response opens, and those of all other options that it treats in the same way.

    Only the question's words, `asked`, may surround the option: "The largest is D. Earth", but not "The smallest is".
    """
    labelled = {found[1].upper() for line in lines if (found := _LABELLED.fullmatch(line))}
    alone = set(filter(None, (_label_of(line, options, None) for line in lines)))
    for index, line in enumerate(lines[:2]):  # a greeting or a lead-in may have a line of its own
        lead_in = _LEAD_IN.match(line)
        if lead_in and _is_made_of(lead_in[1], asked) and (label := _label_of(line[lead_in.end() :], options, set())):
            return {label, *alone, *re.findall(r" \(?([A-J])\) ", line)}
        if label := _label_of(line, options, None):
            return {label, *(labelled if index else alone)}
        bare = _BARE.match(line)
        if index == 0 and (label := bare[1] if bare else _label_of(line, options, asked)):
            return {label, *labelled}
    return set()


def _label_of(line: str, options: Mapping[str, str], allowed: set[str] | None) -> str | None:
    """Return the label of a line that has only an option's label, or that label and the option's own text.

    With `allowed`, further sentences may follow, and the first one may go on with these content words.
    """
    if (found := _LABELLED.fullmatch(line)) is None:
        return None
    label, own = found[1].upper(), as_words(options.get(found[1].upper(), ""))
    rest = found[2] if allowed is None else prose.first_sentence(found[2])
    words = as_words(rest) if as_words(rest) == own else as_words(_ASIDE.sub("", rest))
    if words in ("", own) or (allowed is not None and words.startswith(f"{own} because ")):
        return label if "?" not in rest else None
    is_answer = (
        allowed and words.startswith((f"{own} is ", f"{own} are ")) and _is_made_of(words.removeprefix(own), allowed)
    )
    return label if is_answer else None


def _is_made_of(text: str, words: set[str]) -> bool:
    return bool(words) and prose.content_words(text) <= words and not re.search(r"(?i)\b(?:not|if|or)\b|n't", text)


def _offers_another(sentence: str, other_label: re.Pattern[str]) -> bool:
    """Return whether a sentence leads to another label with "so", "maybe" or "that is", and does not reject it."""
    found = other_label.search(sentence)
    if found is None or re.search(r"\b(?:incorrect|wrong|not)\b", sentence):
        return False
    before = sentence[: found.start()]
    if re.search(r"\b(?:is|to|matches|with) (?:option |choice )?\(?$", before):
        return True
    return len(before.split()) <= _FEW_WORDS and bool(prose.THEREFORE.match(before) or prose.HEDGE.search(before))
