"""What a response states as its answer, in the ways that models are taught; the last statement counts.

A reason or a comment after it does not unmake it, nor does a guess on the way. Different answers side by side are none.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import NamedTuple

from nemo_aligner.data.chat.reasoning import without_reasoning
from nemo_aligner.rewards.extraction.prose import CORRECTION, HEDGE, first_sentence, with_plain_punctuation
from nemo_aligner.rewards.texts import Answer

_BRACES = re.compile(r"\\(?:boxed|fbox)\s?\{|(?<!\\)[{}]")
# GSM8K's marker. With words in it and more text after it, the line is a Markdown heading.
_AFTER_HASHES = re.compile(r"^[ \t]*####(?!#)(.+(?=\s*\Z)|[^\w\n]*\d[^A-Za-z\n]*$)", re.MULTILINE)
_FONT = re.compile(r"\\(?:text|textbf|textit|mathrm|mathbf)\s?\{([^{}]*)\}")

# "The answer to this question is", "Final answer:", "Die richtige Antwort lautet", or "Answer" as a heading
_NOUN = r"(?<!to )\b(?:answers?|antwort|respuesta|r[ée]ponse|risposta|resposta|antwoord|svar|ответ)\b|答案|答え|정답"
_IS = r"\b(?:is|are|be|ist|lautet|es|est|è|é|är)\b(?! not\b)|[:=\n是为选は]"
_ANSWER_IS = rf"(?:{_NOUN})(?:, \w+,)?[^.,:=\n是为选は]{{0,80}}?(?:{_IS})"
_IN_WORDS = re.compile(rf"{_ANSWER_IS}(?:\W*(?:(?:so|the|my|final|correct) )*{_ANSWER_IS})*", re.IGNORECASE)
_CHOICE_IN_WORDS = re.compile(r"\b(?:option|choice|letter)(?: is\b(?! not\b)|[ \t]*:)", re.IGNORECASE)
_IN_CONDITION = re.compile(
    r"(?:^|[.,;:!?\n])\W*(?:if|unless)\b[^.,;:!?\n]*$", re.IGNORECASE
)  # "If the answer is 4, ..."
_LEAD_IN = re.compile(r"[,;]?(?: (?:and|so|thus|therefore|hence|the|my|final|correct),?)+ $", re.IGNORECASE)
_LONGEST_CONDITION = 80  # characters
_LONGEST_LINE = 1000  # characters of a statement
_END = 100_000  # characters of a response in which statements in words are looked for

_JSON_OBJECT = re.compile(r"""\{\s*(["'])\w[\w ]*\1\s*:""")
_JSON_KEY = re.compile(r"""(?:\{|\.?["']?\s{0,9}[\]}]?,)\s*(["'])(\w[\w ]*)\1\s*:\s*["']?""")
_JSON_END = re.compile(r"""["']\s{0,9}\}|\}(?=[\s`]*\Z)""")
_JSON_ESCAPE = re.compile(r'\\([\\"])|\\n(?!eq?\b|u\b)')
_ALTERNATIVE_KEY = re.compile(rf"(?<![a-z])(?:alternat|other|guess)|{HEDGE.pattern}", re.IGNORECASE)

CORRECTS = re.compile(
    r"\b(?:wait|no|but|actually|however|correction|sorry|oops|wrong|incorrect|mistake)\b", re.IGNORECASE
)
_OFFERS_ANOTHER = re.compile(rf"(?:^|[.;!?\n])\W*(?:{HEDGE.pattern}|if\b)", re.IGNORECASE)
_BETWEEN_PARTS = re.compile(r"[^\w=]*(?:,|(?:text\W*)?(?:and|or))[^\w=]*(?:[\w{}]+\s*=\s*)?")
_REASONING = 12  # words between two statements that do not stand side by side


@dataclass(frozen=True)
class Statement:
    """An answer, and its place in the response."""

    text: str
    start: int
    end: int


class Reply(NamedTuple):
    """A response, as graders read it.

    Attributes:
        said: without what the model only thought.
        question: the user's last message, or else the whole prompt.
        is_finished: whether it ended by itself.
    """

    said: str
    question: str
    record: Mapping
    is_finished: bool


def replies(responses: Sequence[str], prompts=None, records=None, finished=None) -> Iterator[Reply]:
    """Those of B responses; of the other columns, each may be missing."""
    defaults = (prompts, ""), (records, {}), (finished, True)
    others = (repeat(default) if column is None else column for column, default in defaults)
    for response, prompt, record, is_finished in zip(responses, *others, strict=False):
        yield Reply(after_thinking(response, prompt), question_of(record, prompt), record, is_finished)


def question_of(record: Mapping, prompt: str = "") -> str:
    messages = record.get("messages", record.get("text"))
    if isinstance(messages, list):
        return next((message["content"] for message in reversed(messages) if message["role"] == "user"), prompt)
    return messages if isinstance(messages, str) else prompt


def after_thinking(response: str, prompt: str = "") -> str:
    """The response without what the model only thought; nothing if it never stopped thinking.

    Chat templates may have opened the thoughts at the end of the prompt, unless the response is a parsed `Answer`.
    """
    return without_reasoning(response, "" if isinstance(response, Answer) else prompt)


def stated_answers(said: str, is_answer: Callable[[str], object] = bool) -> list[str]:
    r"""The answers that a response marks as such and does not take back.

    These are in \boxed{...} and <answer>...</answer>. If there is none, the last that stands after ####, or else those
    in words: "the answer is ...", with the rest of the sentence. An answer tag may lack its end, which is not in a
    response if it is an end string. Takes time in proportion to the length, whatever the response.

    Args:
        is_answer: whether what follows "the answer is" can be one; "reasonable" cannot.
    """

    said = with_plain_punctuation(said)
    marked = sorted([*_boxed(said), *_tagged(said)], key=lambda statement: statement.start)
    if not marked:
        marked = [Statement(found[1], *found.span()) for found in _AFTER_HASHES.finditer(said)][-1:]
    if marked:
        final = _final(marked, said)
        parts = [plain(part.text) for each in final for part in [*_in_words(each.text)][-1:] or [each]]
        return [*_reservation(said[marked[-1].end :], is_answer), *parts]
    said = _fields_as_lines(said[-_END:])
    for words in (_IN_WORDS, _CHOICE_IN_WORDS):
        if found := [statement for statement in _in_words(said, words) if is_answer(statement.text)]:
            correction = said[found[-1].end : found[-1].end + _LONGEST_LINE]
            if CORRECTION.search(correction[:_LONGEST_CONDITION]) and is_answer(correction):
                return [correction]
            return [*_reservation(correction, is_answer), *(each.text for each in _final(found, said))]
    return []


def after_markers(said: str) -> str:
    """Return the text after a response's last box or answer tag; "" if it has neither."""
    said = with_plain_punctuation(said)
    return said[max((each.end for each in (*_boxed(said), *_tagged(said))), default=len(said)) :]


def solution_answers(solution: str) -> list[str]:
    """The answer that a reference solution marks: its last box, and boxes that are joined to it by "and" or a comma."""
    text = with_plain_punctuation(solution)
    boxes = _boxed(text)
    if not boxes:
        return stated_answers(solution)[-1:]
    parts = [boxes.pop()]
    while boxes and _BETWEEN_PARTS.fullmatch(text, boxes[-1].end, parts[0].start):
        parts.insert(0, boxes.pop())
    return list(dict.fromkeys(plain(part.text) for part in parts))


def _fields_as_lines(text: str) -> str:
    """Rewrite the fields of a JSON object as lines "key: value.", so that a statement ends with its field.

    Models often write invalid JSON, with raw line breaks and LaTeX, so it is not parsed.
    """
    if not (opening := _JSON_OBJECT.search(text)):
        return text

    def line(field: re.Match[str]) -> str:
        key = re.sub(r"[_\d]", " ", field[2]).strip()
        if not re.search(r"answer$", key, re.IGNORECASE):
            key = field[2]  # "answer_type" is no marker
        return " or " if _ALTERNATIVE_KEY.search(key) else f".\n{key}: "

    fields = _JSON_KEY.sub(line, _JSON_END.sub("\n", text[opening.start() :]))
    return text[: opening.start()] + _JSON_ESCAPE.sub(lambda escape: escape[1] or "\n", fields.removeprefix("."))


def _reservation(behind: str, is_answer: Callable[[str], object]) -> list[str]:
    """What the text behind a statement leaves open: "unless it is 13", "If that is wrong, it is 13"."""
    sentence = first_sentence(behind[:_LONGEST_LINE].lstrip(" .;").partition("\n")[0])
    return (
        [sentence]
        if HEDGE.search(" ".join(sentence.split()[:4])) and sentence.count("=") < 2 and is_answer(sentence)
        else []
    )


def plain(answer: str) -> str:
    """An answer without markup that concerns it as a whole."""
    answer = answer.strip(" \t\r\n*")
    font = _FONT.fullmatch(answer)
    return font[1].strip() if font else answer


def repeats_question(said: str, question: str) -> bool:
    """Whether a response is the question again."""
    return _letters(said) == _letters(question)


def _letters(text: str) -> str:
    return "".join(filter(str.isalnum, text.casefold()))


def _final(statements: Sequence[Statement], said: str) -> Sequence[Statement]:
    """The last statement, with those that stand beside it; all, if the response corrects itself more than once."""
    first, is_replaced, corrections = len(statements) - 1, False, 0
    for place in range(len(statements) - 1, 0, -1):
        between = said[statements[place - 1].end : statements[place].start]
        stands_beside = _OFFERS_ANOTHER.search(between) is not None
        if not stands_beside and len(between.split(maxsplit=_REASONING)) <= _REASONING:
            stands_beside = CORRECTS.search(between) is None
            corrections += not stands_beside
        is_replaced = is_replaced or not stands_beside
        first -= not is_replaced
    return statements if corrections > 1 else statements[first:]


def _in_words(text: str, words: re.Pattern = _IN_WORDS) -> Iterator[Statement]:
    """What follows "answer is", up to the end of the sentence or the next such statement."""
    places = list(words.finditer(text))
    for found, limit in zip(places, [*(place.start() for place in places[1:]), len(text)], strict=False):
        if _IN_CONDITION.search(text, max(0, found.start() - _LONGEST_CONDITION), found.start()):
            continue
        rest = text[found.end() : min(found.end() + _LONGEST_LINE, limit)]
        begun = rest.lstrip(" \t\r\n:")
        sentence = first_sentence(begun.partition("\n")[0])
        end = found.end() + len(rest) - len(begun) + len(sentence)
        yield Statement(plain(_LEAD_IN.sub("", sentence)), found.start(), end)


def _tagged(text: str) -> Iterator[Statement]:
    start = text.find("<answer>")
    while start >= 0:
        following = text.find("<answer>", start + 1)
        part = text[start + len("<answer>") : following if following >= 0 else None].partition("</answer>")[0]
        if not _is_one_box(part):  # the box is a statement already
            yield Statement(part, start, start + len("<answer>") + len(part))
        start = following


def _is_one_box(text: str) -> bool:
    boxes = _boxed(text)
    return (
        len(boxes) == 1 and re.fullmatch(r"[\s$\\()\[\].]*", text[: boxes[0].start] + text[boxes[0].end :]) is not None
    )


def _boxed(text: str) -> list[Statement]:
    r"""The contents of every \boxed{...}, the outer one of two; none of one that is not closed."""
    found, open_braces = [], []
    for brace in _BRACES.finditer(text):
        if brace[0] != "}":
            open_braces.append(brace)
        elif open_braces and (opening := open_braces.pop())[0] != "{":
            while found and found[-1].start > opening.start():
                found.pop()
            found.append(Statement(text[opening.end() : brace.start()], opening.start(), brace.end()))
    return found
