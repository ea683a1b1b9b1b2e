"""Compares answers token by token, for a reference answer that is more than one formula: "3 hours 20 minutes"."""

import re

from nemo_aligner.rewards.extraction.prose import HEDGE, first_sentence, sentences
from nemo_aligner.rewards.extraction.units import unit_symbol

_FONT = re.compile(r"\\(?:text(?:bf|it|rm)?|math(?:bf|rm)|mbox)\s?\{([^{}]*)\}")
_TOKEN = re.compile(
    r"\\[,;:! ()\[\]]|\\q?quad\b"  # spacing and math delimiters
    r"|(?P<word>[^\W\d_]+)\.?(?:\s*(?:,|,? and)(?=\s+\d))?"  # with the punctuation of "3 hr., and 20 min"
    r"|(?P<symbol>\\[A-Za-z]+|\\\\|\d+(?:[.,]\d+)*|[^\s\\~$\u20ac\u00a3\u00a5\u00a2])"
)
# A word that may extend the one before it, as in "north west". The exceptions begin another part of the sentence.
_FURTHER_WORD = re.compile(r"[ ,;/&(*-]*(?!(?:of|from|in|at|after|is|not|so|because|since|which)\b)[^\W\d_]")
_CONTEXT = 200  # characters on each side of an answer in which a hedge is searched


def without_fonts(text: str) -> str:
    r"""Replace \text{...} and similar commands by their contents."""
    return _FONT.sub(r" \1 ", text)


def is_literal(answer: str, reference: str) -> bool:
    """Return whether an answer has the same tokens as the reference, ignoring layout and the spelling of units."""
    one, other = _answer_tokens(answer), _answer_tokens(reference)
    return bool(one) and one == other


def ends_in_word(reference: str) -> bool:
    """Return whether a reference answer ends in a word that is not a unit, as "5 km north" does and "5 km" does not.

    Another word in a response, such as "south", can then be a competing answer.
    """
    last = re.search(r"(?<!\S)[^\W\d_]{2,}$", without_fonts(reference).rstrip(". "))
    return last is not None and not unit_symbol(last[0])


def join_literals(response: str, reference: str) -> str:
    """Return the response with the tokens of each occurrence of the reference answer joined into one word by "~".

    The occurrence is then read as one value in one sentence. A competing answer in words, as in "5 km north or south",
    is not a value and would go unnoticed. An occurrence that is hedged or extended therefore stays as it is.
    """
    wanted = _answer_tokens(reference)
    if len(wanted) < 2:
        return response
    text = without_fonts(response)
    found = _tokens(text)
    is_open = ends_in_word(reference)
    tokens, pieces, end = [token for token, _ in found], [], 0
    for index, (token, (start, _)) in enumerate(found):
        if token == wanted[0] and start >= end and tokens[index : index + len(wanted)] == wanted:
            stop = found[index + len(wanted) - 1][1][1]
            before, after = text[max(start - _CONTEXT, 0) : start], text[stop : stop + _CONTEXT]
            if not _is_hedged(before, after) and not (is_open and _FURTHER_WORD.match(after)):
                pieces += [text[end:start], "~".join(wanted)]
                end = stop
    return "".join(pieces) + text[end:] if pieces else response


def _is_hedged(before: str, after: str) -> bool:
    """Return whether an answer is hedged by a word such as "or" or "maybe", given the text before and after it.

    The hedge may be anywhere in the answer's sentence, or at the start of the next sentence.
    """
    opening, rest = sentences(f"{before}_")[-1], first_sentence(after)  # "_" stands for the answer
    return bool(HEDGE.search(f"{opening} {rest}") or HEDGE.match(after[len(rest) :].lstrip()))


def _answer_tokens(answer: str) -> list[str]:
    """Return the tokens of a whole answer, without LaTeX font commands and a final period."""
    return [token for token, _ in _tokens(without_fonts(answer).rstrip(". "))]


def _tokens(text: str) -> list[tuple[str, tuple[int, int]]]:
    """Return the tokens of a text, each with its span. A unit's name is replaced by its symbol."""
    tokens = []
    for found in _TOKEN.finditer(text):
        if found.lastgroup:
            symbol = unit_symbol(found["word"]) if found["word"] else None
            token = symbol if symbol and symbol.isalpha() else found[found.lastgroup]
            tokens.append((token, found.span(found.lastgroup)))
    return tokens
