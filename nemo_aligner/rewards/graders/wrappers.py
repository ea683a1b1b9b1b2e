"""Removes the tags and brackets that prompts ask a model to put around its answer or its code."""

import re

from nemo_aligner.rewards.graders.answers import Reply

_TAG = re.compile(
    r"</?(?!su[bp]>)(?P<angle>[a-z][\w-]{0,40}|final answer)>|<\|(?P<bars>\w{3,40})\|>|\[/?(?P<square>[a-z_ ]{3,20})\]",
    re.IGNORECASE,
)
_OF_ANSWER = re.compile(r"(?:(?:final|short|begin|start|end|of)[ _-]?)*answer(?:[_-]?(?:begin|start|end))?")
_AFTER_WORD = re.compile(r"[^\W\d_] ?\Z")
_BRACKETS = {"{{": "}}", "{": "}", "<<": ">>", "<": ">", "```": "```", "`": "`", "__": "__", "\u3010": "\u3011"}
_LAST_CLOSING = re.compile(r"(?:</(\w{3,40})>|\[/([A-Z]{3,20})\]|^\[DONE\])\Z", re.MULTILINE)


def unwrapped(reply: Reply, literal: str = "") -> Reply:
    """Return a reply without tags other than <answer>, and without brackets such as {{...}} around its last words.

    Args:
        literal: the reference or the choices. Tags and brackets that occur there are text, as in a question about HTML.
    """
    return reply._replace(said=_without_brackets(_without_tags(reply.said, literal), literal))


def _without_tags(said: str, literal: str) -> str:
    """Turn tags into white space, and an element of one line such as <FINAL_ANSWER> into <answer>."""
    found, kept = [*_TAG.finditer(said)], {_name(tag) for tag in _TAG.finditer(literal)}
    closed, words = {_name(tag) for tag in found if tag[0][1] == "/"}, literal.lower().split()

    def is_markup(tag: re.Match[str]) -> bool:
        # Without a closing tag, [ABC] is the area of a triangle, <x> an expected value, and <Paris> an answer.
        name = _name(tag)
        is_text = tag["square"] or len(name) < 3 or name in words
        return name not in kept and tag[0] not in ("<answer>", "</answer>") and (name in closed or not is_text)

    tags = [*filter(is_markup, found)]
    starts = [*(tag.start() for tag in tags), len(said)]
    parts, replacement = [said[: starts[0]]], ""
    for tag, end in zip(tags, starts[1:], strict=True):
        name, following = _name(tag), said[tag.end() : end]
        is_opening = tag[0][1] != "/" and "end" not in name
        if replacement == "<answer>":
            replacement = "</answer>\n"
        elif is_opening and _OF_ANSWER.fullmatch(name) and len(following.strip().splitlines()) == 1:
            replacement = "<answer>"
        else:  # the sentence must stay whole in "It is not <value>18</value>"
            is_in_sentence = name in closed and _AFTER_WORD.search(said, max(0, tag.start() - 2), tag.start())
            replacement = " " if is_in_sentence else "\n"
        parts += [replacement, following]
    return "".join(parts)


def _without_brackets(said: str, literal: str) -> str:
    earlier, _, line = said.rstrip(". \n").rpartition("\n")
    if line.endswith("answer>"):
        return said
    for opening, closing in _BRACKETS.items():
        before, has_opening, within = f" {line.removesuffix(closing)}".rpartition(f" {opening}")
        is_plain = within.strip() and set(within).isdisjoint(f"{opening}{closing}\"'")  # neither nested nor JSON
        if has_opening and line.endswith(closing) and is_plain and opening[0] not in literal:
            return f"{earlier}\n{before} {within}".strip()
    return said


def code_within_tags(said: str) -> str:
    """Return what the element at the end of a response holds, as in <code>...</code> or [BEGIN] ... [DONE].

    The prompt may have written the opening tag. Any other response is returned as it is.
    """
    if not (closing := _LAST_CLOSING.search(said.rstrip())):
        return said
    opening = f"<{closing[1]}>" if closing[1] else f"[{closing[2] or 'BEGIN'}]"
    before, _, within = said[: closing.start()].rpartition(opening)
    return said if "```" in before and "```" not in within else within


def _name(tag: re.Match[str]) -> str:
    return (tag["angle"] or tag["bars"] or tag["square"]).lower()
