"""Rewards responses by their text: equal to the right answer, one of several choices, or of a certain form."""

import re
import string
import unicodedata
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import regex
from pydantic import Field
from pydantic.dataclasses import dataclass

from nemo_aligner.common.log import warn_once
from nemo_aligner.data.nlp.structured_values import is_list_of_numbers
from nemo_aligner.data.word_boundaries import in_normal_width
from nemo_aligner.rewards.extraction.answers import (
    Reply,
    after_markers,
    after_thinking,
    question_of,
    repeats_question,
    replies,
    stated_answers,
)
from nemo_aligner.rewards.extraction.choices import UNCLEAR, ChoiceMatcher, option_with_text
from nemo_aligner.rewards.extraction.exact import equals_reference
from nemo_aligner.rewards.extraction.prose import asserts, concludes
from nemo_aligner.rewards.extraction.restatements import all_agree, is_value_of
from nemo_aligner.rewards.extraction.right_answers import (
    SEVERAL_ANSWERS,
    check_choice,
    is_list_as_text,
    offered_options,
    one_or_several,
    right_answers,
    right_choice,
)
from nemo_aligner.rewards.extraction.stated_choice import stated_choice
from nemo_aligner.rewards.extraction.wrappers import readings
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.graders.labels import LabelAwareGrader
from nemo_aligner.rewards.graders.limited import judge_each
from nemo_aligner.rewards.texts import as_sent
from nemo_aligner.rewards.traits import Traits

_ARTICLES = re.compile(r"\b(a|an|the)\b")
# What is within a number stays, as do its sign and the endings of C++ and C#.
_PUNCTUATION = re.compile(
    rf"(?<=\d)[-./:](?=\d)|(?<!\w)[-.](?=\d)|(?<=\w)[+#]+(?!\S)|([{re.escape(string.punctuation)}])"
)
_OPERATOR = re.compile(r"[<>=^]|[\w)](?:[+*]| [+*] )[\w(]|\b[a-z] ?[-/] ?(?:[a-z]|\d+)\b|\d [-/] [a-z]\b")
_WITH_THOUSANDS = re.compile(r"(?<![\d.])(?<!\d,)[1-9]\d{0,2}(?:,\d{3})+(?!,?\d)")
_SECONDS = 5.0  # for the pattern of one response


@dataclass(frozen=True)
class ExactMatch(LabelAwareGrader):
    """Scores 1 if the whole answer, or the marked one, is a reference answer, and 0 otherwise.

    The record's `answer` holds one correct answer, a list of them, or a SQuAD or TriviaQA answer object. See
    `equals_reference` for what does not count.
    """

    version = 9

    normalize: bool = Field(False, description="ignore case, punctuation, articles and repeated spaces, as SQuAD does")
    strict: bool = Field(False, description="accept only the reference itself, apart from surrounding white space")
    substring: bool = Field(
        False, description="accept any answer that contains the reference in any case; for evaluation, not training"
    )
    several_answers: bool | None = Field(None, description=SEVERAL_ANSWERS)

    def __post_init__(self) -> None:
        if self.strict and self.substring:
            raise ValueError("strict and substring contradict each other; give one of them")

    def __call__(self, responses, answer, prompts=None, records=None, finished=None) -> list[float]:
        rows = zip(responses, replies(responses, prompts, records, finished), answer, strict=True)
        return list(map(float, judge_each(self._accepts, list(rows))))

    def check_record(self, record: Mapping[str, Any]) -> None:
        """Raise ValueError if the reference is missing or ambiguous, and warn if `normalize` does not suit it."""
        answer = record.get("answer")
        if self.several_answers is None and (
            is_list_of_numbers(answer) or (is_list_as_text(answer) and not self.strict)
        ):
            raise one_or_several(answer, "any of which is correct")
        references = self.references(answer, self.several_answers)
        if self.normalize and all(map(_OPERATOR.search, references)):
            warn_once(
                "normalize ignores the operators in the reference answers, so that x+1 equals x-1, and a < b equals "
                "a > b; if they matter, leave normalize out, or use --reward math"
            )

    @property
    def traits(self) -> Traits:
        return replace(super().traits, has_substring_option=not (self.strict or self.substring))

    def expected_endings(self, record: Mapping[str, Any]) -> list[str]:
        return [] if self.strict or self.substring else self.references(record["answer"], self.several_answers)

    def advice(self, response: str, record: Mapping[str, Any]) -> str | None:
        """Return a warning if a response has scored 0 only because of its case."""
        (reply,) = replies([response])
        references = self.references(record["answer"], self.several_answers)
        if self.normalize or self.strict or not equals_reference(reply, references, str.casefold):
            return None
        return (
            "exact_match gives 0 to answers that differ from their reference only in case; --kwargs "
            "'{normalize: true}' accepts them, and so does --reward label"
        )

    def _accepts(self, response: str, reply: Reply, answer: object) -> bool:
        written = right_answers(answer, self.several_answers)
        references = list(dict.fromkeys([*written, *self.references(answer, self.several_answers)]))
        form = _normalized if self.normalize else str.strip
        with_tags = [each.strip() for each in references if after_thinking(each).strip() != each.strip()]
        if reply.is_finished and as_sent(response).strip() in with_tags:  # `reply` lacks what looks like reasoning
            return True
        if self.substring:
            said, *wanted = (in_normal_width(form(each)).casefold() for each in (reply.said, *references))
            return any(each in said for each in wanted)
        if self.strict:
            return reply.is_finished and form(reply.said) in map(form, references)
        return equals_reference(reply, references, form)


def _normalized(text: str) -> str:
    """Return a text in the form of https://arxiv.org/abs/1606.05250, section 6.1."""
    text = " ".join(unicodedata.normalize("NFKC", text).lower().split())
    text = _WITH_THOUSANDS.sub(lambda number: number[0].replace(",", ""), text)
    bare = _PUNCTUATION.sub(lambda found: "" if found[1] else found[0], text)
    return " ".join(_ARTICLES.sub(" ", bare).split()) or text


@dataclass(frozen=True)
class MultipleChoice(Grader):
    """1 if a response names the right choice, and no other, otherwise 0.

    The prompts' key `answer` has its letter, or another label, or its place, counted from 0. A response names it by its
    label or its text, alone or in a sentence: "(B)", "B. Paris", "The answer is B".
    """

    version = 7
    check_record = staticmethod(check_choice)

    def expected_endings(self, record: Mapping[str, Any]) -> list[str]:
        return [right_choice(record["answer"], record, question_of(record))[0]]

    def __call__(self, responses, answer, prompts=None, records=None, finished=None) -> list[float]:
        return judge_each(judge_choice, list(zip(replies(responses, prompts, records, finished), answer, strict=True)))


def judge_choice(reply: Reply, answer) -> float:
    right, options = right_choice(answer, reply.record, reply.question)
    return float(any(_chooses(each, right, options) for each in readings(reply, " ".join(options.values()))))


def _chooses(reply: Reply, right: str, options: Mapping[str, str]) -> float:
    matcher, offered = ChoiceMatcher(right, options, reply.said), offered_options(reply.record, reply.question)

    def holds_option(text: str) -> bool:
        return matcher.has_candidate(text) or any(is_value_of(text, label, offered) for label in offered)

    stated = stated_answers(reply.said, matcher.has_candidate)
    if stated and not any(map(holds_option, stated)):  # a box may hold a result on the way
        rest = after_markers(reply.said).partition("?")[0]  # a base model goes on with questions of its own
        stated = stated_answers(rest, matcher.has_label) or stated
    spelled_out = option_with_text(stated[-1] if stated else reply.said, offered)
    if spelled_out is not None and (spelled_out != right or not stated):  # other stated answers may contradict it
        return float(reply.is_finished and spelled_out == right)
    if not stated and option_with_text(reply.said.strip().partition("\n")[0], offered) == UNCLEAR:
        return 0.0
    chosen = stated_choice(reply.said, offered, reply.question)
    if chosen is not None and not any(map(matcher.has_candidate, stated)):
        return float(reply.is_finished and chosen == right)
    if not stated:
        return float(reply.is_finished and concludes(reply.said, matcher, reply.question))

    def is_correct(text: str) -> bool:
        is_label = text.strip(" .()") in offered  # of choices that are numbered
        return asserts(text, matcher, reply.question) or (not is_label and is_value_of(text, right, offered))

    # A marked label revises an earlier choice, but a value that an explanation computes does not.
    may_differ = chosen in (None, right) or any(map(matcher.has_label, stated))
    return float(may_differ and all_agree(stated, [right], offered, is_correct))


@dataclass(frozen=True)
class Pattern(Grader):
    """1 if a whole response matches a regular expression, otherwise 0; white space around it does not matter."""

    reads_tags = True
    pattern: str = Field(description="as in Python's re; `.*` before and after it allows more text")

    def __post_init__(self):
        try:
            regex.compile(self.pattern)
        except regex.error as error:
            raise ValueError(f"pattern={self.pattern!r} is not a valid regular expression: {error}") from None

    def __call__(self, responses, prompts=None, records=None) -> list[float]:
        return [
            float(self._matches(response.strip()) and not repeats_question(response, reply.question))
            for response, reply in zip(responses, replies(responses, prompts, records), strict=True)
        ]

    def _matches(self, response: str) -> bool:
        try:
            return regex.fullmatch(self.pattern, response, regex.DOTALL, timeout=_SECONDS) is not None
        except TimeoutError:
            return False
