"""Rewrites the signs, magnitudes and units that Chinese and Japanese write as words around digits.

负12 and マイナス12 are -12, and 1万2000 is 12000; 3万 also counts as 3 if the question has 万.
Numbers without digits, such as 十二, and fractions such as 2分の1 are not read, nor is 零下 a sign.
"""

import re
from decimal import Decimal

from nemo_aligner.data.word_boundaries import DENIAL_AFTER, DENIAL_BEFORE, HAN, KATAKANA, in_normal_width

_SMALL = {"百": 100, "千": 1000}
_LARGE = {"万": 10**4, "萬": 10**4, "億": 10**8, "亿": 10**8}
_DIGITS = r"\d{1,20}(?:[,\uff0c]\d{3}(?!\d)){0,6}(?:[.\uff0e]\d{1,20})?"
_MAGNITUDE = f"(?:百(?!分)|千(?![米克瓦卡焦帕伏赫])|[{''.join(_LARGE)}])"  # not "percent", nor the prefix "kilo"
_GROUP = f"{_DIGITS} ?{_MAGNITUDE}{{1,2}}"
_NUMBER = re.compile(rf"(?<![\d.]){_GROUP}(?: ?{_GROUP})*(?: ?{_DIGITS})?")
# After a number, this word subtracts. It also ends verbs for "carry", and before games it means "lost".
_SIGN = re.compile(r"(?<![\d担背肩抱])(?<!\d )(正|プラス)?(?:[负負]|マイナス) ?(?=\d)(?!\d+ ?[场場局盘])")
_UNIT = f"(?!或)[{HAN}{KATAKANA}]{{1,6}}"  # not "or"
_WRAPPED_UNIT = re.compile(
    rf"(?<=[\d}}])(?:\\[,; ]| )?(?:[(\uff08] ?({_UNIT}) ?[)\uff09]|\\(?:text|mathrm)\{{ ?({_UNIT})\}})"
)
_DETACHED_UNIT = re.compile(rf"((?:\\boxed\{{|\*\*)-?{_DIGITS})(\}}(?: ?(?:\${{1,2}}|\\[)\]]))?|\*\*) ?({_UNIT})")
_DENIED = re.compile(rf"{DENIAL_BEFORE} ?{_DIGITS}|(?<![\d.]){_DIGITS} ?(?:{_UNIT})?(?={DENIAL_AFTER})")


def has_myriads(text: str) -> bool:
    """Return whether a text has the word for ten thousand or for a hundred million."""
    return any(magnitude in text for magnitude in _LARGE)


def with_signs(text: str) -> str:
    """Return a text with -12 for 负12 and マイナス12, and with °C for the single character ℃."""
    return _SIGN.sub(lambda sign: " ±" if sign[1] else " -", text).replace("℃", "°C")


def with_attached_units(text: str) -> str:
    r"""Return a text in which each unit directly follows its number, as 42元 does for 42(元) and \boxed{42}元."""
    return _DETACHED_UNIT.sub(r"\1\3\2", _WRAPPED_UNIT.sub(r"\1\2", text))


def without_denied(text: str) -> str:
    """Return a text without the numbers that it directly denies, as in 不是12 and 12円ではない."""
    return _DENIED.sub("", text)


def with_digits(text: str, task: str | None = None) -> str:
    """Return a text whose numbers with magnitudes are written out, such as 12000 for 1万2000 and 1.2万.

    Args:
        task: a text that may count in units of 万 or 億. Only numbers with one that it lacks are then written out.
    """

    def written_out(number: re.Match[str]) -> str:
        is_kept = task is not None and all(large in task for large in _LARGE if large in number[0])
        return number[0] if is_kept else f"{_value(number[0]).normalize():f}"

    return _NUMBER.sub(written_out, text)


def _value(number: str) -> Decimal:
    total = group = digits = Decimal(0)
    for part in re.findall(r"[\d.]+|\S", in_normal_width(number).replace(",", "")):
        if part in _SMALL:
            group, digits = group + digits * _SMALL[part], Decimal(0)
        elif part in _LARGE:
            if not group + digits:  # 万亿 multiplies twice
                total, group = Decimal(0), total
            total, group, digits = total + (group + digits) * _LARGE[part], Decimal(0), Decimal(0)
        else:
            digits = Decimal(part)
    return total + group + digits
