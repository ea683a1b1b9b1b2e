"""Reads the tags and brackets that prompts ask a model to put around its answer or its code.

Only known wrappers count, and only around a whole answer. Any other tag may be a part of it, as in `List<int>`.

Unless a response has <answer> or a box, the tags <final_answer>, [ANSWER], <solution>, <result> and <output> are
removed, in any case. One sentence in <final_answer> or [ANSWER], or up to three words in <solution>, count like "the
answer is" with that text, unless the response doubts or corrects them. A <solution>, or a tag within a sentence, must
also end a finished response. In these examples, TAG stands for <final_answer>18</final_answer>:

    Response                                    Answer  Reason
    TAG So, 9 eggs are sold.                    18      "So", "thus", "but" and "however" begin no correction.
    TAG Let me recheck: 18 / 2 = 9. Correct.    18      The check repeats the value.
    TAG Wait, it is 26.                         26      "Wait", "actually" or "my mistake" begins a correction.
    TAG So the answer is 26.                    26      A later statement wins.
    TAG or maybe 26                             None    A hedge follows the tag.
    It is not TAG.                              None    A negation, a hedge or a condition introduces the tag.
    The answer is 9 times 2. TAG                18      The line before only describes the answer.
    The answer is 17. TAG                       17      The line before states another value.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from nemo_aligner.rewards.extraction.answers import CORRECTS, Reply, stated_answers
from nemo_aligner.rewards.extraction.code_tasks import statements
from nemo_aligner.rewards.extraction.normal_form import normal_form
from nemo_aligner.rewards.extraction.prose import CORRECTION, HEDGE, sentences, without_negations

ANSWER_MARKER = "\nAnswer:\n"
_MARKED = re.compile(r"\\(?:boxed|fbox)|<answer>")
_NAME = "(?:(?:final[ _-]?|short_)?answer|solution|box|result|output|final|working_out)"
_OPENING = rf"<{_NAME}(?: \w+=[^<>\n]{{0,40}})?>|\[{_NAME}\](?=[\s\S]{{0,1000}}\[/)|<\|?(?:begin_of|start)_{_NAME}\|?>"
_CLOSING = rf"</{_NAME}>|\[/{_NAME}\]|<\|?end(?:_of)?_{_NAME}\|?>"
_TAG = re.compile(f"{_OPENING}|{_CLOSING}|<confidence>[^<]{{0,20}}</confidence>", re.I)  # a confidence is no answer
# A response may repeat the instruction, as in "between <solution> and </solution>".
_PLACEHOLDER = r"\s*(?:and|\.\.\.|x|see above|(?:your )?(?:answer|number|letter|value)(?: here)?)\s*[<\[]"
_LINE = rf"(?!{_PLACEHOLDER})(?:(?!{_TAG.pattern}).){{1,200}}?"
# A stop string may have removed the closing tag.
_ELEMENT = re.compile(rf"(?<!`)({_OPENING})\s{{0,9}}(?=({_LINE})\s{{0,9}}({_CLOSING}|\Z))", re.I)
_ADMISSION = r"\b(?:that|this|it|i)(?:'s| is| was) (?:wrong|incorrect|not (?:right|correct))|\b(?:my|made an?) mistake"
_ADMISSION += r"|\bi(?: forgot|(?:'m| am) not sure)"
_TURN = r"^\W*(?:no[,.!]|(?:hmm|hold on|edit|update)\b)"
_RETRY = r"\b(?:apolog|re-?(?:check|calcul|consider|do\b)|second thought)"
_REVISION = re.compile(f"{CORRECTION.pattern}|{_ADMISSION}|{_TURN}|{_RETRY}", re.I)
_CONFIRMATION = re.compile(r"\b(?:correct|right|yes|consistent|confirmed|matches|checks out)\W*$", re.I)
_ALTERNATIVE = re.compile(rf"{HEDGE.pattern}|\b(?:is|would) (?:also|equally)\b", re.I)
_DOUBT = re.compile(rf"{HEDGE.pattern}|\b(?:not|if)\b|n't", re.I)
_BRACKETS = {"{{": "}}", "{": "}", "<<": ">>", "<b>": "</b>", "<": ">", "```": "```", "`": "`", "\u3010": "\u3011"}
_CODE_TAGS = ("code", "python", "answer", "solution")  # the innermost first
_QUESTION_OR_FACTORIAL = re.compile(r"[?\uff1f]|\d!")
_FENCE = re.compile("```|~~~")


def unwrapped(reply: Reply, literal: str = "") -> Reply:
    """Return the reply without the known tags and brackets around its answer.

    Args:
        literal: the reference answer or the choices. Wrappers that occur there are treated as part of the answer.
    """
    said = reply.said if _MARKED.search(reply.said) or _TAG.search(literal) else _without_tags(reply)
    for opening, closing in _BRACKETS.items():
        if opening in said and opening[0] not in literal:
            said = _bracketed(opening, closing).sub(r"\1\2", said)
    return reply._replace(said=said)


def readings(reply: Reply, literal: str = "") -> Iterator[Reply]:
    """Yield the `unwrapped` reply, and then with its whole or marked answers in their `normal_form`, if that differs.

    An answer stays as it is if it occurs in `literal`, or if it may be a program, a question or a factorial.
    """
    first = unwrapped(reply, literal)
    yield first
    said = first.said
    for answer in stated_answers(said) or [said]:
        normal = normal_form(answer)
        is_code = "```" in answer and re.search(r"[\n(=]", normal)
        is_kept = is_code or answer.strip() in literal or _QUESTION_OR_FACTORIAL.search(answer)
        if not is_kept and normal != answer.strip(" .\n"):
            said = said.replace(answer, normal)
    if said != first.said:
        yield first._replace(said=said)


def _without_tags(reply: Reply) -> str:
    """Remove the tags, and mark their contents as stated answers if the last one is the response's final answer."""
    said = reply.said
    last = _Element.last_in(said)
    if last and last.is_short and (last.has_rival or last.is_revised):
        return said  # without its tags, the value would look like an answer that the rest only explains
    if last and last.is_short and last.is_final(reply.is_finished) and not (last.is_outranked or last.is_doubted):
        if _REVISION.search(last.after):  # a check that has confirmed the value, and would be read as a correction
            said = said.removesuffix(last.rest)
        if last.follows_lead_in:
            said = said.replace(last.line_before, re.sub(r"(?i)\banswer", "value", last.line_before))
        said = _ELEMENT.sub(lambda found: ANSWER_MARKER if found[1] == last.opening else found[0], said)
    return _TAG.sub(_in_place_of_tag, said)


@dataclass(frozen=True)
class _Element:
    """A tagged value, with the response's text `before` its opening tag and the `rest` after its closing tag."""

    before: str
    opening: str
    value: str
    closing: str
    rest: str

    @classmethod
    def last_in(cls, said: str) -> "_Element | None":
        found = max(_ELEMENT.finditer(said), key=re.Match.start, default=None)
        return found and cls(said[: found.start()], found[1], found[2], found[3], said[found.end(3) :])

    @property
    def after(self) -> str:
        return _TAG.sub(" ", self.rest).strip(" .\n")

    @property
    def line_before(self) -> str:
        return self.before.rstrip().rpartition("\n")[2]

    @property
    def introduction(self) -> str:
        """The words of its own sentence that precede it, or the line before if that ends with a colon."""
        return re.split(r"[.!?] |(?<![:\n])\n", self.before)[-1]

    @property
    def is_named_answer(self) -> bool:
        """Whether the tag says "answer". Another tag may hold a step, an explanation or a program's output."""
        return "answer" in self.opening.lower()

    @property
    def is_short(self) -> bool:
        is_brief = len(sentences(self.value)) == 1 if self.is_named_answer else len(self.value.split()) <= 3
        return is_brief and self.value.count("=") < 2

    def is_final(self, is_finished: bool) -> bool:
        """Return whether it ends a finished response, or is an answer on its own that other text may follow."""
        is_in_sentence = re.search(r"[\w,=] \Z", self.before[-2:])
        if self.is_named_answer and self.closing and self.opening not in self.rest and not is_in_sentence:
            return True
        return is_finished and not self.after and re.search("(?i)answer|solution|box", self.opening) is not None

    @property
    def is_doubted(self) -> bool:
        """Whether a hedge, a condition or a negation introduces it."""
        return _DOUBT.search(self.introduction) is not None

    @property
    def has_rival(self) -> bool:
        """Whether it is one of two alternatives, as after "However, if ...:" or before "or 26"."""
        is_second = self.is_doubted and CORRECTS.match(self.introduction.lstrip())
        return bool(is_second or _ALTERNATIVE.search(" ".join(self.after.split()[:4])))

    @property
    def is_revised(self) -> bool:
        """Whether the text after it takes it back. A check that arrives at the same value does not."""
        if not _REVISION.search(self.after):
            return False
        repeats = re.compile(rf"(?<![\w.-])(?<!\d,){re.escape(self.value.strip(' .$*'))}(?!\w|[.,]\d)").search
        if re.search(_ADMISSION, self.after, re.I) or without_negations(self.after) != self.after:
            return True
        ending = "".join(sentences(self.after)[-1:])
        if repeats(self.after) and _CONFIRMATION.search(ending):
            return False
        # "Let me recheck: 18 / 2 = 9" checks 18, whereas "Wait, 18 + 8 = 26" goes on from it.
        goes_on = (repeated := repeats(ending)) and re.search(r"\b[A-Z\d]", ending[repeated.end() :])
        return not repeated or (bool(goes_on) and "check" not in self.after.lower())

    @property
    def is_outranked(self) -> bool:
        """Whether the line before it, or any later text, states an answer in words."""
        line = self.line_before
        is_stated_before = line[-1:] != ">" and stated_answers(line) and not CORRECTS.search(line)
        return bool(stated_answers(self.after) or (is_stated_before and not self.follows_lead_in))

    @property
    def follows_lead_in(self) -> bool:
        """Whether the line before it only describes the answer, as "The answer is the product of 9 and 2:" does."""
        line = self.line_before
        stated = "".join(stated_answers(line)[-1:]).rstrip(".")
        if not stated or line[-1] == ">" or "####" in line or HEDGE.search(line) or CORRECTS.search(line):
            return False
        if line.endswith(":") or re.fullmatch(r"[\d.]+ ?(?:[-+*/x\u00d7]|times|plus|minus|divided by) [\d.]+", stated):
            return True
        is_plain_words = re.match("[a-z]{2}|a ", stated) and stated.islower()  # no number, name or formula
        return bool(is_plain_words) and (" " in stated or not self.value.islower())


def _in_place_of_tag(tag: re.Match[str]) -> str:
    """Return a line break, or nothing if the tag stands within a sentence."""
    around = tag.string[max(0, tag.start() - 2) : tag.start()] + "\0" + tag.string[tag.end() : tag.end() + 2]
    return "" if re.search(r"[\w,=] \0|\0(?: [a-z]|[.,])", around) else "\n"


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
