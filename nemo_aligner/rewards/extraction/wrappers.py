"""Reads the tags and brackets that prompts ask a model to put around its answer or its code.

Only known wrappers count, and only around a whole answer. Any other tag may be a part of it, as in `List<int>`.
"""

import re

from nemo_aligner.rewards.extraction.answers import Reply, stated_answers
from nemo_aligner.rewards.extraction.code_tasks import statements

_MARKED = re.compile(r"\\(?:boxed|fbox)|<answer>")
_FURTHER_ELEMENTS = re.compile(r"(?:\s*<(\w+)>[^<]*</\1>|\s*</\w+>)*[\s.]*")
_SENTENCES = re.compile(r"\w\w[.!?] [A-Z]\w* \w+ ")  # a worked solution, in which the conclusion counts
_WORDS_OF_ANSWER = 3
_BRACKETS = {"{{": "}}", "{": "}", "<<": ">>", "<b>": "</b>", "<": ">", "```": "```", "`": "`", "\u3010": "\u3011"}
_CODE_TAGS = ("code", "python", "answer", "solution")  # the innermost first
_FENCE = re.compile("```|~~~")


class _Element:
    """Finds one-line answers within tags that match `name`. A stop string may have removed the closing tag."""

    def __init__(self, name: str):
        opening = rf"<{name}(?: \w+=[^<>\n]{{0,40}})?>|\[{name}\](?=.{{0,1000}}\[/)|<\|?(?:begin_of|start)_{name}\|?>"
        closing = rf"</{name}>|\[/{name}\]|<\|?end(?:_of)?_{name}\|?>"
        # A response may repeat the instruction, as in "between <solution> and </solution>".
        line = rf"(?!\s*(?:and|\.\.\.)\s*[<\[])(?:(?!{opening}|{closing}).){{1,1000}}?"
        self._opening = re.compile(opening, re.IGNORECASE)
        self.pattern = re.compile(rf"(?:{opening})\s{{0,9}}({line})\s{{0,9}}(?:({closing})|\Z)", re.IGNORECASE)

    def last_in(self, said: str) -> re.Match[str] | None:
        """Return the match of the last element in a response; None if it has several lines or only mentions the tag."""
        start = max((found.start() for found in self._opening.finditer(said)), default=None)
        last = None if start is None else self.pattern.match(said, start)
        is_mention = last and not last[2] and re.search(r"(?:\w |`)$", said[max(0, last.start() - 2) : last.start()])
        return None if is_mention else last


_ANSWER = _Element("(?:final[ _-]?|short_)?answer")
_SOLUTION = _Element("(?:solution|box)")  # earlier in a response, it holds the steps
_RESULT = _Element("(?:result|output|final)")  # it may also hold what a tool has printed


def unwrapped(reply: Reply, literal: str = "") -> Reply:
    """Return the reply with known tags around its answer replaced by <answer> tags, and brackets around it removed.

    Args:
        literal: the reference answer or the choices. Wrappers that occur there are treated as part of the answer.
    """
    said = reply.said if _MARKED.search(reply.said) else _with_answer_tags(reply, literal)
    for opening, closing in _BRACKETS.items():
        if opening in said and opening[0] not in literal:
            said = _bracketed(opening, closing).sub(r"\1\2", said)
    return reply._replace(said=said)


def _with_answer_tags(reply: Reply, literal: str) -> str:
    said = reply.said
    for element in (_ANSWER, _SOLUTION, _RESULT):
        last = element.last_in(said)
        if last and not element.pattern.search(literal) and _is_answer(element, last, reply):
            return element.pattern.sub(r"\n\1\n" if _SENTENCES.search(last[1]) else r"<answer>\1</answer>", said)
    return said


def _is_answer(element: _Element, last: re.Match[str], reply: Reply) -> bool:
    """Return whether the last element holds the answer, and not a step, an explanation or a tool's output."""
    if element is _ANSWER:
        return reply.is_finished or bool(last[2])
    may_be_other_text = element is _RESULT or len(last[1].split()) > _WORDS_OF_ANSWER
    is_at_end = reply.is_finished and _FURTHER_ELEMENTS.fullmatch(reply.said, last.end()) is not None
    return is_at_end and not (may_be_other_text and stated_answers(reply.said[: last.start()]))


def _bracketed(opening: str, closing: str) -> re.Pattern[str]:
    """Return a pattern for brackets around a whole line, or around all the text after a marker such as "answer:".

    It does not match a list or JSON.
    """
    before = r"(?:^|(?<=<answer>)|(?<=answer is)|(?<=answer is:)|(?<=answer:))"
    within = rf"(?!/?answer>|(?-i:[a-z])>)(?:(?!, )[^\n\"'{re.escape(opening[0] + closing[-1])}]){{1,200}}"
    after = r"(?=[.* ]{0,4}(?:$|</answer>))"
    return re.compile(rf"{before}([* ]{{0,5}}){re.escape(opening)}({within}){re.escape(closing)}{after}", re.I | re.M)


def code_within_tags(said: str) -> str:
    """Return the code that a response has within <code>...</code>, [BEGIN] ... [DONE] or similar tags.

    The opening tag may be missing, since the prompt may have written it. A response is returned as it is if it is code
    itself, or has a code block outside of the tags.
    """
    if said.rstrip().endswith("\n[DONE]") and not _FENCE.search(said):
        return said.rstrip().removesuffix("[DONE]").rpartition("[BEGIN]")[2]
    for name in () if statements(said) else _CODE_TAGS:
        *earlier, after = re.split(rf"(?i)</{name}>|\[/{name}\]|<\|end_of_{name}\|>", said)
        if earlier:
            *before, within = re.split(
                rf"(?i)<{name}(?: [^<>]{{0,40}})?>|\[{name}\]|<\|begin_of_{name}\|>", earlier[-1]
            )
            if not _FENCE.search("".join([*earlier[:-1], *before, after])):
                return within
    return said
