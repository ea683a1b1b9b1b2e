"""Reads decimal numbers and fractions without a LaTeX parser, which is slow to import and to run."""

import re
from fractions import Fraction

DECIMAL = re.compile(r"[-+]?(?:\d+(?:\.\d*)?|\.\d+)")
GROUPED = re.compile(r"[-+]?[1-9]\d{0,2}(?:([,. ~])\d{3})(?:\1\d{3})*(?:[.,]\d+)?")  # 1,000 and 1.000,50
WITH_COMMA = re.compile(r"[-+]?\d+,\d+")
_RATIONAL = re.compile(r"(-?)(?:\\[dt]?frac\{(\d+)\}\{([1-9]\d*)\}|(\d+)/([1-9]\d*))")


def parse_decimal(text: str) -> Fraction | None:
    """Return the value of a decimal number, or None if the text is not one.

    A single point is a decimal point, and a comma before three digits is a thousands separator.
    """
    if DECIMAL.fullmatch(text):
        return Fraction(text)
    if grouped := GROUPED.fullmatch(text):
        return Fraction(text.replace(grouped[1], "").replace(",", "."))
    return Fraction(text.replace(",", ".")) if WITH_COMMA.fullmatch(text) else None


def parse_rational(text: str) -> Fraction | None:
    """Return the value of a fraction (plain or LaTeX) or a decimal number, or None if the text is neither."""
    found = _RATIONAL.fullmatch(text)
    return Fraction(f"{found[1]}{found[2] or found[4]}/{found[3] or found[5]}") if found else parse_decimal(text)
