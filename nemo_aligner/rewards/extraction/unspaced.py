"""Finds words, lists and rival sentences in the scripts without spaces, by their punctuation and changes of script."""

import re
from collections.abc import Sequence

from nemo_aligner.rewards.extraction.prose import AND, OR
from nemo_aligner.word_boundaries import HAN, HIRAGANA, KATAKANA, SOUTHEAST_ASIAN

_ANSWER = "\u2713"
_MARKUP = re.compile(r"[\"'*`\[\]\u3010\u3011]")
_LIST_MARKS = rf"[/|&;]|或者|还是|还有|[和与及とかや]|または|もしくは|หรือ|และ|{OR}|{AND}"
_REVISES = re.compile(r"不[对是过]|或|还是|也[许可]|其实|いや|いえ|または|あるいは|もしくは|実は|すみません|抱歉")
_COMMA = " ?[,\u3001\u30fb] ?"
_END = r"(?= ?(?:[,.!?]|$))"


def is_within_word(text: str, start: int, end: int) -> bool:
    """Return whether `text[start:end]` is a part of a longer word, as 京都 is in 東京都です."""
    before, word, after = text[start - 1 : start], text[start:end], text[end : end + 1]
    if _are(KATAKANA, before + word[0], 2) or _are(KATAKANA, word[-1] + after, 2):
        return True
    is_japanese = re.search(f"[{HIRAGANA}]", text) is not None  # where particles stand between the words
    has_prefix = is_japanese and not _are(HAN, text[max(0, start - 2) : start], 2)  # two kanji are a word of their own
    return _are(HAN, before + word[0], 2) and (has_prefix or _are(HAN, word + after, 2))


def lists_several(text: str, answers: Sequence[str]) -> bool:
    """Return whether a sentence has a list of one of the `answers`, which occur in it, and another name or number.

    A name is a run of letters. In Japanese it ends at hiragana, which write particles.
    """
    masked = " ".join(_MARKUP.sub(" ", re.sub("|".join(map(re.escape, answers)), _ANSWER, text)).split())
    letters, size = f"{HAN}{KATAKANA}{SOUTHEAST_ASIAN}", len(answers[0])
    name, short = (f"[{letters}]{{{min(2, size)},{most}}}" for most in ("", max(size + 1, 3 * size // 2)))
    answer, marks = f"{_ANSWER}[{HAN}]?", _LIST_MARKS  # with a suffix, such as "city"
    if is_number := answers[0][0].isdigit():
        name = short = rf"\d+(?: [{HAN}])?"
        answer = f"{_ANSWER}(?: [{HAN}])?"
    if not re.search(f"[{HIRAGANA}]", masked):  # in a Japanese sentence, this comma also ends a clause
        marks += "|\u3001"
    mark = f" ?(?:{marks}) ?"
    forms = [
        rf"{answer}{mark}{name}(?![{letters}の])|{name}{mark}{_ANSWER}",  # "の" begins a description of the answer
        rf"^{answer} (?![是为]){short}{_END}",  # such as two titles, whose brackets have become spaces
    ]
    # These separators also precede a description or follow a lead-in, so their lists need three items.
    for gap in [_COMMA] if is_number else [_COMMA, " "]:
        first = f"(?<![{letters}]){short}"
        for items in ((answer, short, short), (first, answer, short), (first, short, answer)):
            forms.append(f"{gap.join(items)}(?![{letters}\\d])")
    if not _are(HIRAGANA, answers[0], size):
        forms.append(rf"{answer} ?\u3001 ?{name}(?:です)?{_END}")
    return re.search("|".join(forms), masked) is not None


def may_be_rival(sentence: str, first: str, answer: str) -> bool:
    """Return whether a later sentence may give another answer than the `answer` in the `first` sentence.

    It may if it is hardly longer than an answer, begins as the first one does, or begins with "or" or "no".
    """
    opening = first.partition(answer)[0]
    is_bare = len(re.findall(r"\w", sentence)) <= len(answer) + 2
    return is_bare or bool(opening and sentence.startswith(opening)) or _REVISES.match(sentence) is not None


def _are(letters: str, text: str, count: int) -> bool:
    return re.fullmatch(f"[{letters}]{{{count}}}", text) is not None
