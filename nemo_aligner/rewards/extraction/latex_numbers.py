r"""Numbers in LaTeX as they are typed: 2{,}5 is 2.5, and 12\,000 is 12000."""

import re

_SIUNITX = re.compile(r"\\(?:num|(SI|qty))\s?\{([^{}]*)\}(?(1)\s?\{([^{}]*)\})")
_GROUP = r"(?:,?\\!|\\[,;: ]|\\thinspace\s?|\{\\,\}|\{,\}\\!)(?=\d{3}(?!\d))"  # before three digits
_MARK = r"(?:\\(?:text|mathord|mathrm))?\{[.,]\}|\.(?=\d)"
_NUMBER = re.compile(rf"(?<!\d)\d+(?:(?:{_GROUP}|{_MARK})\d+)+")
_MIXED = re.compile(r"(?<![\w.,/^])(\d+) (\d{1,3})/(\d{1,3})(?![\w/]|\.\d)")  # 3 1/2
_IS_LATEX = re.compile(r"[\\{]")


def with_plain_numbers(text: str) -> str:
    """The text with its numbers in LaTeX as digits with a decimal point, and 3 1/2 as one formula.

    Of 1{,}234 nobody knows whether it has thousands or decimals, so it becomes 1,234.
    """
    return _MIXED.sub(_as_latex, _NUMBER.sub(_plain, _SIUNITX.sub(_with_unit, text)))


def _as_latex(mixed: re.Match[str]) -> str:
    return rf"{mixed[1]}\frac{{{mixed[2]}}}{{{mixed[3]}}}" if int(mixed[2]) < int(mixed[3]) else mixed[0]


def _with_unit(number: re.Match) -> str:
    unit = (number[3] or "").replace("\\", "")
    return rf"{number[2]}\text{{ {unit}}}" if unit else number[2]


def _plain(number: re.Match) -> str:
    if not _IS_LATEX.search(number[0]):
        return number[0]
    ungrouped = re.sub(_GROUP, "", number[0])
    first, *others = digits = re.findall(r"\d+", ungrouped)
    marks = re.findall(r"[.,]", ungrouped)
    may_be_thousands = ungrouped == number[0] and 0 < int(first[:4]) < 1000 and all(len(each) == 3 for each in others)
    if len(marks) > 1 and len(set(marks)) == 1:
        return "".join(digits) if may_be_thousands else marks[0].join(digits)
    if not marks or (may_be_thousands and len(marks) == 1):
        return "".join(marks).join(digits)
    return f"{''.join(digits[:-1])}.{digits[-1]}"
