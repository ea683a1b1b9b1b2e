"""Rewrites the signs and magnitudes that Chinese and Japanese write as words around digits."""

import re
from decimal import Decimal

from nemo_aligner.word_boundaries import in_normal_width

_SMALL = {"百": 100, "千": 1000}
_LARGE = {"万": 10**4, "萬": 10**4, "億": 10**8, "亿": 10**8}
_DIGITS = r"\d{1,20}(?:[,\uff0c]\d{3}(?!\d)){0,6}(?:[.\uff0e]\d{1,20})?"
_MAGNITUDE = f"(?:百(?!分)|千(?![米克瓦卡焦帕伏赫])|[{''.join(_LARGE)}])"  # not "percent", nor the prefix "kilo"
_NUMBER = re.compile(rf"(?<![\d.])(?:{_DIGITS} ?{_MAGNITUDE}{{1,2}})+(?:{_DIGITS})?")
_SIGN = re.compile(r"(?<!\d)(?<!\d )(正|プラス)?(?:[负負]|マイナス) ?(?=\d)")  # after a number, it subtracts or counts


def has_myriads(text: str) -> bool:
    """Return whether a text has the word for ten thousand or for a hundred million."""
    return any(magnitude in text for magnitude in _LARGE)


def with_signs(text: str) -> str:
    """Return a text with a sign in place of its word, such as -12 for 负12 and マイナス12."""
    return _SIGN.sub(lambda sign: " ±" if sign[1] else " -", text)


def with_digits(text: str) -> str:
    """Return a text whose numbers with magnitudes are written out, such as 12000 for 1万2000 and 1.2万."""
    return _NUMBER.sub(lambda number: f"{_value(number[0]).normalize():f}", text)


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
