"""Rewards mathematical answers that equal the right one."""

import contextlib
import re

from pydantic.dataclasses import dataclass

from nemo_aligner.rewards.graders.answers import Reply, plain, replies, stated_answers
from nemo_aligner.rewards.graders.equal_values import is_right, parse_value
from nemo_aligner.rewards.graders.fences import code_blocks
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.graders.limited import judge_each
from nemo_aligner.rewards.graders.phrases import PhraseMatcher
from nemo_aligner.rewards.graders.prose import asserts, concludes
from nemo_aligner.rewards.graders.right_answers import check_solution, right_solutions
from nemo_aligner.rewards.graders.values import ValueMatcher, has_words, is_words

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

    check_record = staticmethod(check_solution)

    def __post_init__(self):
        for formula in _KINDS:  # prepares math-verify, before each batch is judged in a copy of this process
            parse_value(formula)

    def __call__(self, prompts, responses, answer, records=None, finished=None, error=None) -> list[float]:
        errors = [None] * len(responses) if error is None else error
        return judge_each(
            _judge, list(zip(replies(responses, prompts, records, finished), answer, errors, strict=True))
        )


def _judge(reply: Reply, answer, error) -> float:
    said, question = reply.said, reply.question
    right, tolerance = [_AND.sub(", ", each) for each in right_solutions(answer)], _tolerance(error)
    matcher: PhraseMatcher | ValueMatcher
    if all(map(is_words, right)):
        matcher = PhraseMatcher(right, _as_words, question)
    else:
        right = right if len(right) == 1 or is_right(right[1], right[0], "") else [", ".join(right)]
        matcher = ValueMatcher(right, question, said, tolerance)

    def states_right(answer: str) -> bool:
        if answer.replace("$", "") in (each.replace("$", "") for each in right):
            return True
        return asserts(answer, matcher, question) if has_words(answer) else matcher.equals(answer)

    def agrees(earlier: str) -> bool:
        return states_right(earlier) or (not has_words(earlier) and is_right(stated[-1], earlier, question))

    stated = stated_answers(said, matcher.has_candidate)
    if stated:
        if states_right(stated[-1]) and all(map(agrees, stated[:-1])):  # 6/36 may precede 1/6
            return 1.0
        return float(len(stated) > 1 and states_right(", ".join(each.rstrip(" .") for each in stated)))
    if not re.search(r"\w", question):
        return 0.0  # nothing is asked, so a value that is not marked is no answer
    text = code_blocks(said)[1] if "```" in said or "~~~" in said else said
    return float(reply.is_finished and concludes(text, matcher, question))


def _as_words(text: str) -> str:
    return " ".join(plain(text.strip("$ ")).casefold().split())


def _tolerance(error) -> float:
    with contextlib.suppress(TypeError, ValueError):
        return abs(float(error))
    return 0.0
