"""A reward for general questions, which accepts an answer of any length."""

import re


def mentions(responses: list[str], answer: list[str]) -> list[float]:
    """Return 1 for each response that has its reference answer as a word, in any case, and otherwise 0."""
    pairs = zip(responses, answer, strict=True)
    return [float(str(word).lower() in re.findall(r"\w+", response.lower())) for response, word in pairs]
