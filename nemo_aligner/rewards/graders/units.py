"""Separates a value from its unit, so that 6 equals 6 km, and 6 km does not equal 6 cm."""

import re

_NAMES = {
    "kilo": "k", "centi": "c", "milli": "m", "meter": "m", "metre": "m", "gram": "g", "liter": "l", "litre": "l",
    "second": "s", "sec": "s", "minute": "min", "hour": "h", "hr": "h", "inches": "in", "inch": "in", "feet": "ft",
    "foot": "ft", "yard": "yd", "mile": "mi", "pound": "lb", "lb": "lb", "ounce": "oz", "mph": "mi/h", " per ": "/",
    "L": "l", "day": "day", "week": "week", "month": "month", "year": "year", "dollar": "dollar", "cent": "cent",
}  # fmt: skip
_NAME = re.compile(rf"({'|'.join(_NAMES)})(?:s\b)?")
_SI = r"[kmcdn\u00b5\u03bcMG]?(?:mol|Wh|Hz|Pa|[mgsLlVAWJNK\u03a9\u2126])"
_SYMBOL = rf"(?:{_SI}|{'|'.join(filter(str.isalpha, _NAMES.values()))})"
_POWER = r"(?:\^\{?-?\d\}?)?"
_KNOWN = re.compile(rf"{_SYMBOL}{_POWER}(?:/{_SYMBOL}{_POWER})?")
_TEXT = r"\\(?:text|textrm|mathrm|mbox)\s?\{(?:[^{}\d]|\^\d|\{-?\d\})*\}"
_SPACE = r"(?:\\[ ,;!]|[~\s])"
_LATEX_UNIT = rf"(?:\\Omega|(?:\\mu\s?)?{_TEXT}{_POWER}|\\frac\{{{_TEXT}\}}\{{{_TEXT}{_POWER}\}})"
_IN_LATEX = re.compile(rf"(.*?(?:[\d}})]|\\pi)){_SPACE}*({_LATEX_UNIT}(?:(?:{_SPACE}|/|\\cdot)*{_LATEX_UNIT})*)")
# After a variable, a letter is another variable: 4x + 2h.
_IN_TEXT = re.compile(
    rf"((?:.*=)?(?:[^A-Za-z]|\\[a-z]+\b)*?(?:[\d}}]|\\pi))(?:{_SPACE}+|(?=[ck]m|kg))([^\W\d][^\d\\^]*{_POWER})"
)


def split_unit(answer: str) -> tuple[str, str | None]:
    """Return the value and its unit's symbol. A counted noun such as "apples" is dropped and has no symbol."""
    if found := _IN_LATEX.fullmatch(answer):
        return found[1], unit_symbol(found[2])
    if (found := _IN_TEXT.fullmatch(answer)) and (
        unit_symbol(found[2]) or re.fullmatch(r"[A-Za-z]{4}[A-Za-z ]*", found[2])
    ):
        return found[1], unit_symbol(found[2])
    return answer, None


def unit_symbol(unit: str) -> str | None:
    """Return "km/h" for "kilometres per hour"; None for an unknown unit."""
    unit = re.sub(r"\\[a-z]+|\\.|[{}~.]", "", unit.replace("}{", "/").replace(r"\mu", "\u03bc"))
    symbol = _NAME.sub(lambda name: _NAMES[name[1]], unit).replace(" ", "")
    return symbol if _KNOWN.fullmatch(symbol) else None
