"""Gives the text of a workbook's cell, and finds the cells whose value is not what they show."""

import datetime
import re
from typing import Any

# Colors, padding and the brackets of a negative number change no digit.
_DECORATION = re.compile(r"\[[A-Za-z]+\d*\]|[_*].|\\?[ ()]")
_PLAIN_NUMBER = re.compile(r"[#,]*0?(?:\.([0#]+))?")
_AS_CSV = "save the sheet as CSV UTF-8, which has each cell as it is shown"


def text_of(cell: Any) -> str:
    """Return the value of one of openpyxl's cells as text. A date reads like 2026-01-31."""
    from openpyxl.utils.escape import unescape

    value = cell.value
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        value = value.date()
    elif isinstance(value, float):
        value = f"{value:.15g}"  # the digits that Excel keeps
    return "" if value is None else unescape(str(value))


def problem_of(cell: Any, is_formula: bool, is_uncalculated: bool) -> str | None:
    """Return why a cell cannot be read, with the fix; None if it can.

    Args:
        is_uncalculated: the workbook asks to be calculated when it is opened, so a 0 may only hold a result's place.
    """
    if cell.data_type == "e":
        return f"has the error {cell.value}; correct it, or delete its row"
    has_no_result = cell.data_type == "n" and (cell.value is None or (is_uncalculated and cell.value == 0))
    if is_formula and has_no_result:
        return "has a formula without a saved result; recalculate and save the file in a spreadsheet program"
    if not _shows_its_value(cell.value, cell.number_format):
        return f"has the value {text_of(cell)}, which its format {cell.number_format!r} shows otherwise; {_AS_CSV}"
    return None


def _shows_its_value(value: object, number_format: str) -> bool:
    """Return whether a cell shows its whole value and no more. 1/3 or 1/50 may have become a part of a date."""
    if isinstance(value, datetime.date):
        return {"d", "y"} <= {*number_format.lower()}
    if isinstance(value, datetime.time | datetime.timedelta):
        return False
    if isinstance(value, bool) or not isinstance(value, int | float):
        return True
    digits = _DECORATION.sub("", number_format.partition(";")[0])
    if digits.lower() in ("general", "@"):
        return True
    plain = _PLAIN_NUMBER.fullmatch(digits)
    return plain is not None and round(value, len(plain[1] or "")) == float(f"{value:.15g}")
