"""Rewards mathematical answers that equal the right one."""

import contextlib
import functools
import re
from collections.abc import Mapping
from typing import Any

from pydantic import Field
from pydantic.dataclasses import dataclass

from nemo_aligner.data.nlp.structured_values import is_list_of_numbers
from nemo_aligner.data.word_boundaries import is_unspaced
from nemo_aligner.rewards.extraction import cjk_numbers
from nemo_aligner.rewards.extraction.answers import Reply, plain, replies, stated_answers
from nemo_aligner.rewards.extraction.equal_values import is_right, parse_value
from nemo_aligner.rewards.extraction.exact import equals_reference
from nemo_aligner.rewards.extraction.fences import code_blocks
from nemo_aligner.rewards.extraction.literals import ends_in_word, is_literal, join_literals
from nemo_aligner.rewards.extraction.prose import (
    HEDGE,
    THEREFORE,
    asserts,
    concludes,
    sentences,
    with_plain_punctuation,
    without_negations,
)
from nemo_aligner.rewards.extraction.restatements import all_agree, stated_label
from nemo_aligner.rewards.extraction.right_answers import (
    SEVERAL_ANSWERS,
    is_list_as_text,
    offered_options,
    one_or_several,
    right_solutions,
)
from nemo_aligner.rewards.extraction.values import ValueMatcher, has_words, is_words
from nemo_aligner.rewards.extraction.vectors import VECTOR_IN_PROSE, is_vector
from nemo_aligner.rewards.extraction.wrappers import readings
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.graders.limited import judge_each

_AND = re.compile(r"(?<=[\d}$]) and (?=[-$\\\d])")  # between the values of an answer
_KINDS = (
    "1",
    "x = 2",
    r"\frac{3}{4}",
    r"x^2 - 3x + 2",
    r"5\sqrt{2}\pi",
    "(1, 2)",
    r"\{1, 2\}",
    "x > 3",
    r"[0, \infty)",
)


@dataclass(frozen=True)
class MathAnswer(Grader):
    r"""1 if a response gives the right answer, otherwise 0.

    The prompts' key `answer` has it: a number, LaTeX, or a whole solution that states it, as in GSM8K and MATH. With
    the key `error`, as in OlympiadBench, a number may be off by as much. Responses state theirs in one of the ways of
    `stated_answers`, or end with it. An answer must be worked out: 17 * 23 is none where 391 is right, nor is a
    repeated question.
    """

    version = 7

    several_answers: bool | None = Field(None, description=SEVERAL_ANSWERS)

    def __post_init__(self):
        for formula in _KINDS:  # prepares math-verify, before each batch is judged in a copy of this process
            parse_value(formula)

    def check_record(self, record: Mapping[str, Any]) -> None:
        """Raise ValueError if the reference is missing, ambiguous, or a solution that marks no result."""
        answer = record.get("answer")
        if self.several_answers is None and is_list_as_text(answer):
            raise one_or_several(answer, "all of which a response must give")
        right_solutions(answer, self.several_answers)

    def expected_endings(self, record: Mapping[str, Any]) -> list[str]:
        return right_solutions(record["answer"], self.several_answers)

    def __call__(self, prompts, responses, answer, records=None, finished=None, error=None) -> list[float]:
        errors = [None] * len(responses) if error is None else error
        rows = zip(replies(responses, prompts, records, finished), answer, errors, strict=True)
        return judge_each(functools.partial(judge_math, several=self.several_answers), list(rows))


def judge_math(reply: Reply, answer, error, several: bool | None = None) -> float:
    if not several and is_list_of_numbers(answer):
        return float(any(_judge_vector(each, answer, error) for each in readings(reply)))
    references = [cjk_numbers.with_attached_units(each) for each in right_solutions(answer, several)]
    return float(any(_judge_reading(each, references, error) for each in readings(reply, " ".join(references))))


def _judge_reading(reply: Reply, references: list[str], error: object) -> float:
    has_units = is_unspaced("".join(references)) or cjk_numbers.has_myriads(reply.said)
    said = cjk_numbers.without_denied(cjk_numbers.with_attached_units(reply.said) if has_units else reply.said)
    texts = [cjk_numbers.with_signs(text) for text in (said, reply.question, *references)]
    # 3万 is 30000, and also 3 if the task counts in 万.
    forms = {tuple(cjk_numbers.with_digits(text, task) for text in texts) for task in (None, "".join(texts[1:]))}
    return max(_judge(reply._replace(said=said, question=asked), right, error) for said, asked, *right in forms)


def _judge_vector(reply: Reply, reference: list, error: object) -> float:
    if stated := stated_answers(reply.said):
        return float(all(is_vector(each, reference, _tolerance(error)) for each in stated))
    if is_vector(reply.said, reference, _tolerance(error)):
        return float(reply.is_finished)
    # In prose, the usual rules decide whether the response commits to it.
    text = str(reference)
    said = VECTOR_IN_PROSE.sub(lambda x: text if is_vector(x[0], reference, _tolerance(error)) else x[0], reply.said)
    is_asserted = any(text in sentence and without_negations(sentence) == sentence for sentence in sentences(said))
    return float(is_asserted and _judge(reply._replace(said=said), [text], error))


def _judge(reply: Reply, references: list[str], error: object) -> float:
    right, question = [_AND.sub(", ", each) for each in references], reply.question
    if all(map(is_words, right)):  # other words cannot be counted as rivals, so prose is not read
        return float(equals_reference(reply, right, _as_words))
    right = right if len(right) == 1 or is_right(right[1], right[0], "") else [", ".join(right)]
    matcher = ValueMatcher(right, question, reply.said, _tolerance(error))
    if _is_correct(reply, right, matcher):
        return 1.0
    if asserts(right[0], matcher, question):
        return 0.0
    # The reference answer is not read as one value, like "3 hours 20 minutes", so it is searched token by token.
    joined = join_literals(with_plain_punctuation(reply.said), right[0])
    return float(_is_correct(reply._replace(said=joined), right, matcher))


def _is_correct(reply: Reply, right: list[str], matcher: ValueMatcher) -> bool:
    said, question, restates = reply.said, reply.question, matcher.restates

    def states_right(answer: str) -> bool:
        if any(is_literal(answer, each) for each in right):
            return True
        if has_words(answer):
            return asserts(answer, matcher, question)
        if matcher.equals(answer):
            return True
        is_derivation = "=" in answer and (THEREFORE.search(answer) is not None or matcher.solves_equation(answer))
        return is_derivation and asserts(answer, matcher, question)

    def names_answer(text: str) -> bool:
        # "Or maybe south" has no value, but is a rival of "5 km north".
        return matcher.has_candidate(text) or (HEDGE.match(text) is not None and ends_in_word(right[0]))

    def names_answer_or_label(text: str) -> bool:
        return bool(stated_label(text)) or names_answer(text)

    if stated := stated_answers(said, names_answer_or_label if stated_label(right[0]) else names_answer):
        options = offered_options(reply.record, question)
        labels = stated_answers(said, names_answer_or_label) if options else []
        if all_agree([*stated, *filter(stated_label, labels)], right, options, states_right, restates):
            return True
        may_be_parts = len(stated) > 1 and not states_right(stated[0])
        return may_be_parts and states_right(", ".join(each.rstrip(" .") for each in stated))
    if not re.search(r"\w", question):
        return False  # nothing is asked, so a value that is not marked is no answer
    text = code_blocks(said)[1] if "```" in said or "~~~" in said else said
    return reply.is_finished and (is_literal(text, right[0]) or concludes(text, matcher, question, restates))


def _as_words(text: str) -> str:
    return " ".join(plain(text.strip("$ ")).casefold().split())


def _tolerance(error) -> float:
    with contextlib.suppress(TypeError, ValueError):
        return abs(float(error))
    return 0.0
