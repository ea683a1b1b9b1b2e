"""The normal form of a whole answer, which all graders share: what remains without its markup."""

import re
import unicodedata
from collections.abc import Iterator

from nemo_aligner.data.word_boundaries import in_normal_width
from nemo_aligner.rewards.extraction.fences import code_blocks

_FINAL_PUNCTUATION = ".!?,;:\u3002\u3001\u0964\u060c\u061b\u061f"
_SPACES = str.maketrans({"\u3000": " ", "\xa0": " ", "\u200b": None, "\u2060": None, "\ufeff": None})
_EMPHASIS = re.compile(r"(\*{1,3}|_{1,2}|`{1,3})(.+)\1", re.DOTALL)
_PAIRS = {
    '"': '"', "'": "'", "\u201c": "\u201d", "\u2018": "\u2019", "\u201e": "\u201c", "\u00ab": "\u00bb",
    "\u300c": "\u300d", "$$": "$$", "$": "$", r"\(": r"\)", r"\[": r"\]",
    **{rf"\{font}{{": "}" for font in ("text", "textbf", "textit", "mathrm", "mathbf")},
}  # fmt: skip


def normal_form(answer: str) -> str:
    """Return an answer without the code fence, emphasis, quotes, LaTeX markup and final punctuation around it."""
    *_, innermost = layers(answer)
    return innermost


def layers(answer: str) -> Iterator[str]:
    """Yield an answer in its `bare` form, and again after each layer of markup around it is removed.

    Any of them may equal a reference, which keeps its own markup: "init" is not "__init__".
    """
    if "```" in answer or "~~~" in answer:
        blocks, outside = code_blocks(answer, is_finished=True)
        if len(blocks) == 1 and not outside.strip():
            yield bare(answer)
            answer = blocks[0].code
    yield bare(answer)
    while answer := _within_markup(bare(answer)):
        yield bare(answer)


def bare(text: str) -> str:
    """Return a text in composed characters of normal width, without invisible ones and final punctuation."""
    text = in_normal_width(unicodedata.normalize("NFC", text)).translate(_SPACES).strip()
    return text.rstrip(_FINAL_PUNCTUATION + " ") or text


def _within_markup(answer: str) -> str:
    """Return the text within the markup that surrounds a whole answer; "" if there is none."""
    if found := _EMPHASIS.fullmatch(answer):
        return found[2]
    for opening, closing in _PAIRS.items():
        within = answer[len(opening) : -len(closing)]
        if answer.startswith(opening) and answer.endswith(closing) and closing not in within:
            return within
    return ""
