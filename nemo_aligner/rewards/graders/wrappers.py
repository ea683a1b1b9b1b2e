"""Reads the tags and brackets that prompts ask a model to put around its answer or its code.

Only known wrappers count, and only around a whole answer. Any other tag may be a part of it, as in `List<int>`.
"""

import re

from nemo_aligner.rewards.graders.answers import Reply
from nemo_aligner.rewards.graders.code_tasks import statements

_MARKED = re.compile(r"\\(?:boxed|fbox)|<answer>")
_FURTHER_ELEMENTS = re.compile(r"(?:\s*<(\w+)>[^<]*</\1>|\s*</\w+>)*[\s.]*")
_BRACKETS = {"{{": "}}", "{": "}", "<<": ">>", "<b>": "</b>", "<": ">", "```": "```", "`": "`", "\u3010": "\u3011"}
_CODE_TAGS = ("code", "python", "answer", "solution")  # the innermost first
_FENCE = re.compile("```|~~~")


def _element(name: str) -> re.Pattern[str]:
    """Return a pattern for one line in tags of this name. An end string may have removed the closing tag."""
    opening = rf"<{name}(?: \w+=[^<>\n]{{0,40}})?>|\[{name}\]|<\|?(?:begin_of|start)_{name}\|?>"
    closing = rf"</{name}>|\[/{name}\]|<\|?end(?:_of)?_{name}\|?>"
    line = rf"(?:(?!{opening}|{closing}).){{1,1000}}?"
    return re.compile(rf"(?:{opening})\s{{0,9}}({line})\s{{0,9}}(?:({closing})|\Z)", re.IGNORECASE)


_OF_ANSWER = _element("(?:final[ _-]?|short_)?answer")
_OF_RESULT = _element(
    "(?:solution|result|output|final|box)"
)  # earlier in a response, they hold steps or a tool's output


def unwrapped(reply: Reply, literal: str = "") -> Reply:
    """Return a reply whose wrapped answer is in <answer> tags, or without its brackets.

    Args:
        literal: the reference or the choices. Wrappers that occur there are text.
    """
    said = reply.said if _MARKED.search(reply.said) else _with_answer_tags(reply.said, literal)
    for opening, closing in _BRACKETS.items():
        if opening in said and opening[0] not in literal:
            said = _bracketed(opening, closing).sub(r"\1\2", said)
    return reply._replace(said=said)


def _with_answer_tags(said: str, literal: str) -> str:
    for pattern in (_OF_ANSWER, _OF_RESULT):
        if not (found := [*pattern.finditer(said)]) or pattern.search(literal):
            continue
        last = found[-1]
        is_mention = not last[2] and re.search(r"\w $", said[max(0, last.start() - 2) : last.start()])
        if not is_mention and (pattern is _OF_ANSWER or _FURTHER_ELEMENTS.fullmatch(said, last.end())):
            return pattern.sub(r"<answer>\1</answer>", said)
    return said


def _bracketed(opening: str, closing: str) -> re.Pattern[str]:
    """Return a pattern for brackets around a whole line, or around all that follows a marker, but no list or JSON."""
    before = r"(?:^|(?<=<answer>)|(?<=answer is)|(?<=answer is:)|(?<=answer:))"
    within = rf"(?!/?answer>)(?:(?!, )[^\n\"'{re.escape(opening[0] + closing[-1])}]){{1,200}}"
    after = r"(?=[.* ]{0,4}(?:$|</answer>))"
    return re.compile(rf"{before}([* ]{{0,5}}){re.escape(opening)}({within}){re.escape(closing)}{after}", re.I | re.M)


def code_within_tags(said: str) -> str:
    """Return the code in <code>...</code>, [BEGIN] ... [DONE] or similar tags, of which the prompt may have the first.

    A response is returned as it is if it is code itself, or has a code block outside of the tags.
    """
    if said.rstrip().endswith("\n[DONE]"):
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
