"""Compares answers token by token, for a reference answer that is more than one formula: "3 hours 20 minutes"."""

import re

from nemo_aligner.rewards.graders.units import unit_symbol

_FONT = re.compile(r"\\(?:text(?:bf|it|rm)?|math(?:bf|rm)|mbox)\s?\{([^{}]*)\}")
_TOKEN = re.compile(
    r"\\[,;:! ()\[\]]|\\q?quad\b"  # spacing and math delimiters
    r"|(?P<word>[^\W\d_]+)\.?(?:\s*(?:,|,? and)(?=\s+\d))?"  # with the punctuation of "3 hr., and 20 min"
    r"|(?P<symbol>\\[A-Za-z]+|\\\\|\d+(?:[.,]\d+)*|[^\s\\~$\u20ac\u00a3\u00a5\u00a2])"
)


def without_fonts(text: str) -> str:
    r"""Replace \text{...} and similar commands by their contents."""
    return _FONT.sub(r" \1 ", text)


def is_literal(answer: str, reference: str) -> bool:
    """Whether both have the same tokens. Layout and the spelling of units do not matter."""
    one, other = ([token for token, _ in _tokens(without_fonts(text).rstrip(". "))] for text in (answer, reference))
    return bool(one) and one == other


def join_literals(response: str, reference: str) -> str:
    """Write each occurrence of the reference answer as one word, so that it is read as one value in one sentence."""
    wanted = [token for token, _ in _tokens(without_fonts(reference).rstrip(". "))]
    if len(wanted) < 2:
        return response
    text = without_fonts(response)
    found = _tokens(text)
    tokens, pieces, end = [token for token, _ in found], [], 0
    for index, (token, (start, _)) in enumerate(found):
        if token == wanted[0] and start >= end and tokens[index : index + len(wanted)] == wanted:
            pieces += [text[end:start], "~".join(wanted)]
            end = found[index + len(wanted) - 1][1][1]
    return "".join(pieces) + text[end:] if pieces else response


def _tokens(text: str) -> list[tuple[str, tuple[int, int]]]:
    """The tokens and their spans. A unit's name is replaced by its symbol."""
    tokens = []
    for found in _TOKEN.finditer(text):
        if found.lastgroup:
            symbol = unit_symbol(found["word"]) if found["word"] else None
            token = symbol if symbol and symbol.isalpha() else found[found.lastgroup]
            tokens.append((token, found.span(found.lastgroup)))
    return tokens
