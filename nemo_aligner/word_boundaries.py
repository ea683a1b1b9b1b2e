"""Regular expressions that find a phrase in a text, also in the scripts that write no spaces between words."""

import re

HAN_OR_KATAKANA = "\u3005\u30a1-\u30fa\u30fc\u3400-\u4dbf\u4e00-\u9fff"
HIRAGANA = "\u3041-\u309f"
SOUTHEAST_ASIAN = "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"  # Thai, Lao, Burmese and Khmer
UNSPACED = f"{HAN_OR_KATAKANA}{HIRAGANA}{SOUTHEAST_ASIAN}"  # these are the contents of character classes
# "Is not", directly before a phrase in Chinese, and directly after it in Japanese
DENIAL_BEFORE, DENIAL_AFTER = "(?:不是|并非)", "(?:では|じゃ)(?:な[いく]|ありません)"
_LETTER = rf"[^\W{UNSPACED}]"


def is_unspaced(text: str) -> bool:
    """Return whether a text has a letter of a script without spaces."""
    return re.search(f"[{UNSPACED}]", text) is not None


def as_whole_words(pattern: str, phrase: str) -> str:
    """Return `pattern`, which matches `phrase`, so that it matches within no longer word of a script with spaces.

    "art" then matches in "现代art展" but not in "party", and "北京" matches anywhere.
    """
    start = f"(?<!{_LETTER})" if re.match(_LETTER, phrase[:1]) else ""
    end = f"(?!{_LETTER})" if re.match(_LETTER, phrase[-1:]) else ""
    return f"{start}(?:{pattern}){end}"
