"""Recognizes a list of guesses in a script without spaces, where the text beside an answer is not another answer."""

import re
from collections.abc import Sequence

from nemo_aligner.rewards.extraction.prose import AND, OR
from nemo_aligner.word_boundaries import HAN_OR_KATAKANA, HIRAGANA, SOUTHEAST_ASIAN

_ANSWER = "\u2713"
_MARKUP = re.compile(r"[\"'*`\[\]\u3010\u3011]")
_LIST_MARK = rf" ?(?:\u3001|[/|&;]|或者|还是|还有|[和与及とかや]|または|もしくは|หรือ|และ|{OR}|{AND}) ?"
_END = r"(?= ?(?:[,.!?]|$))"


def lists_several(text: str, answers: Sequence[str]) -> bool:
    """Return whether a sentence has a list of one of the `answers`, which occur in it, and another name.

    A name is a run of letters. In Japanese it ends at hiragana, which write particles, unless the answer has them too.
    """
    letters = f"{HAN_OR_KATAKANA}{SOUTHEAST_ASIAN}{HIRAGANA if re.search(f'[{HIRAGANA}]$', answers[0]) else ''}"
    name = f"[{letters}]{{{min(2, len(answers[0]))},}}"
    short = f"[{letters}]{{{min(2, len(answers[0]))},{len(answers[0]) + 1}}}"
    answer = f"{_ANSWER}[{HAN_OR_KATAKANA}]?"  # with a suffix such as "city"
    mark = _LIST_MARK if re.search("[\u30a1-\u30fa]", answers[0]) else f"(?:{_LIST_MARK}|\u30fb)"  # it also joins names
    masked = " ".join(_MARKUP.sub(" ", re.sub("|".join(map(re.escape, answers)), _ANSWER, text)).split())
    forms = (
        rf"{answer}{mark}{name}(?![{letters}の])|{name}{mark}{_ANSWER}",  # "の" begins a description of the answer
        # A comma or a space also ends a clause, so the answer or its neighbour must look like an item.
        rf"(?:^|, ){answer} ?, {name}{_END}|{name} ?, {answer}{_END}",
        rf"{answer}(?: ?,)? {short}(?: |{_END})",
    )
    return re.search("|".join(forms), masked) is not None
