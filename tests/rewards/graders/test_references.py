"""A reference is what the file says, and every grader gives its answer the same normal form."""

import json
import unicodedata

import pytest

from nemo_aligner.rewards.graders.json_values import JSONMatch
from nemo_aligner.rewards.graders.labels import Label
from nemo_aligner.rewards.graders.majority import MajorityVote
from nemo_aligner.rewards.graders.maths import MathAnswer
from nemo_aligner.rewards.graders.texts import ExactMatch, MultipleChoice

QUESTION = "Which?\nA. red\nB. bl\u00e9\nC. 0.5"
RECORD = {"messages": [{"role": "user", "content": QUESTION}]}
TEXTS = ["ab", "'ab'", "__a__", "[]", "{}", "{'a': 1}", "['ab', 'cd']", '["a"]', "[1, 2]", "(2, 1)", "3:30", "25%"]
VALUES = [0, -1.5, 6e25, True, [1, 2], [2, 2], [1, 1, 1], [0.5, -1.0], [[1, 2], [3, 4]], ["a", "b"], [], {"a": 1}]
MARKUP = [
    "%s", "**%s.**", "_%s_", "`%s`", "```\n%s\n```", '"%s"', "'%s'", "\u201c%s\u201d", "$%s$", r"\(%s\)",
    r"$\text{%s}$", "\u200b%s", "%s\u3002",
]  # fmt: skip


def rewards(grader, reference, *responses):
    size = len(responses)
    grader.check_record({**RECORD, "answer": reference})
    return grader(prompts=[QUESTION] * size, responses=responses, answer=[reference] * size, records=[RECORD] * size)


@pytest.mark.parametrize("grader", [ExactMatch, MathAnswer])
def test_every_reference_matches_itself(grader):
    for reference in (*TEXTS, *VALUES):
        text = reference if isinstance(reference, str) else json.dumps(reference)
        assert rewards(grader(several_answers=False), reference, text, f"<answer>{text}</answer>") == [1, 1], text


def test_every_label_and_json_value_matches_itself():
    assert [rewards(Label(), text, text) for text in TEXTS] == [[1]] * len(TEXTS)
    assert [JSONMatch()(responses=[json.dumps(value)], answer=[value]) for value in VALUES] == [[1]] * len(VALUES)


@pytest.mark.parametrize("grader", [ExactMatch, MathAnswer])
def test_a_text_that_looks_like_a_list_is_asked_about(grader):
    with pytest.raises(ValueError, match="may be one answer, or several"):
        rewards(grader(), "['12', '34']")
    assert rewards(grader(several_answers=False), "['12', '34']", "12") == [0]
    assert rewards(grader(several_answers=True), "['12', '34']", "12" if grader is ExactMatch else "34, 12") == [1]


def test_strict_and_texts_without_alternatives_need_no_question():
    assert rewards(ExactMatch(strict=True), "['ab', 'cd']", "ab", "['ab', 'cd']") == [0, 1]
    assert [rewards(ExactMatch(), text, text) for text in ("[]", "{'a': 1}", "[1, 2]", "[0]")] == [[1]] * 4


@pytest.mark.parametrize(
    ("reference", "right", "wrong"),
    [
        ([1, 2], ["[1, 2]", "(1, 2)", "1, 2", "x=1, y=2"], ["[2, 1]", "2, 1", "1", "[1, 2, 2]", "(1,2]", "1,2!"]),
        ([1, 2], [r"\langle 1,2\rangle", r"v = \begin{bmatrix}1\\2\end{bmatrix}"], ["v != (1,2)"]),
        ([1, 2], ["(x, y) = (1, 2)", r"x = 1 \text{ and } y = 2"], ["(x, y) = (2, 1)"]),
        ([2, 2], ["[2, 2]"], ["2"]),
        ([0.5, -1.0], [r"[\frac{1}{2}, -1]"], ["[0.5, 1]"]),
        ([[1, 2], [3, 4]], [r"\begin{pmatrix}1&2\\3&4\end{pmatrix}"], ["[[3, 4], [1, 2]]", "[1, 2, 3, 4]"]),
    ],
)
def test_a_list_of_numbers_is_one_answer_with_an_order(reference, right, wrong):
    responses = [rf"\boxed{{{each}}}" for each in (*right, *wrong)]
    assert rewards(MathAnswer(), reference, *responses) == [1] * len(right) + [0] * len(wrong)


@pytest.mark.parametrize(
    ("grader", "reference", "answer"),
    [
        (ExactMatch(), "caf\u00e9", "caf\u00e9"), (Label(), "caf\u00e9", "caf\u00e9"), (MathAnswer(), "18", "18"),
        (MultipleChoice(), "B", "B"), (MultipleChoice(), "B", "bl\u00e9"),
    ],
)  # fmt: skip
def test_the_graders_share_one_normal_form(grader, reference, answer):
    forms = [unicodedata.normalize("NFD", answer), *(markup % answer for markup in MARKUP)]
    marked = [] if isinstance(grader, Label) else [f"Answer: {form}" for form in forms if "\n" not in form]
    responses = [*forms, *marked]
    assert dict(zip(responses, rewards(grader, reference, *responses), strict=True)) == dict.fromkeys(responses, 1)
    assert MajorityVote()(responses=forms, records=[RECORD] * len(forms)) == [1] * len(forms)


def test_only_a_box_with_an_option_outranks_a_final_label():
    responses = [rf"\boxed{{{box}}}. Answer: B" for box in ("42", "A", r"\frac{1}{2}")]
    assert rewards(MultipleChoice(), "B", *responses) == [1, 0, 0]
    assert rewards(ExactMatch(), "B", responses[1]) == [0]
    assert rewards(MultipleChoice(), "B", r"I thought the answer is B. But computing gives \boxed{17}") == [0]
    assert rewards(MultipleChoice(), "B", "\\boxed{None}\n\nQuestion: Which is 3 + 3?\nAnswer: B") == [0]


def test_a_vector_in_prose():
    assert rewards(MathAnswer(), [1, 2], "The answer is **(1, 2)**.") == [1]
    responses = "The vector is (2, 2).", "2, 2", "So we get 2.", "It is not (2, 2).", "(2, 2) or (3, 2)"
    assert rewards(MathAnswer(), [2, 2], *responses) == [1, 1, 0, 0, 0]
