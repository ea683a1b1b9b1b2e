"""Small numbers as words, in the languages in which models answer most."""

import re
from itertools import chain

_SMALL = (
    "zero one two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen seventeen "
    "eighteen nineteen twenty",
    "null eins zwei drei vier fünf sechs sieben acht neun zehn elf zwölf",
    "zéro un deux trois quatre cinq six sept huit neuf dix onze douze",
    "cero uno dos tres cuatro cinco seis siete ocho nueve diez once doce",
)
_TENS = ["twenty", "thirty", "forty", "fifty", "sixty", "seventy", "eighty", "ninety"]
_ARTICLES = {"one", "un", "uno", "eins", "once"}  # and other words that are rarely meant as numbers
_VALUES = {
    **{
        f"{ten}-{unit}": 10 * (2 + place) + n
        for place, ten in enumerate(_TENS)
        for n, unit in enumerate(_SMALL[0].split()[:10])
    },
    **{ten: 10 * (2 + place) for place, ten in enumerate(_TENS)},
    **dict(chain.from_iterable(((word, n) for n, word in enumerate(words.split())) for words in _SMALL)),
}
_WORDS = "|".join(sorted(_VALUES.keys() - _ARTICLES, key=len, reverse=True))


def spelled_numbers(text: str) -> list[str]:
    """The numbers in a text, in digits: 7 in "There are seven days"."""
    return [str(_VALUES[word]) for word in re.findall(rf"\b(?:{_WORDS})\b", text.lower())]
