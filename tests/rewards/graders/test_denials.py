"""A response that denies a label does not state it, whether or not the question has a negation of its own."""

import pytest

from nemo_aligner.rewards.graders.maths import MathAnswer
from nemo_aligner.rewards.graders.texts import ExactMatch

QUESTIONS = ["Classify this message: win cash", "Is this message spam or not spam?", "Is it spam?\nI will not come"]


@pytest.mark.parametrize("question", QUESTIONS)
@pytest.mark.parametrize("form", ["{}", "The answer is {}.", "Label: {}", "This is {}.", "<answer>{}</answer>"])
def test_a_label_and_its_negation_are_told_apart(question, form):
    responses, answers = [form.format("spam")] * 2 + [form.format("not spam")] * 2, ["spam", "not spam"] * 2
    assert ExactMatch()(responses, answers, [question] * 4) == [1, 0, 0, 1]


@pytest.mark.parametrize("grader", [ExactMatch(), ExactMatch(normalize=True), MathAnswer()])
def test_a_denied_reference_is_wrong(grader):
    responses = ["The number is prime.", "The number is not prime.", "It isn't prime.", "It is not a **prime**."]
    prompts = ["Is the number 7 prime or not?"] * 4
    assert grader(responses=responses, answer=["prime"] * 4, prompts=prompts) == [1, 0, 0, 0]


@pytest.mark.parametrize(
    "question, answer, response, expected",
    [
        ("Which of the whale and the crocodile is not a mammal?", "crocodile", "The crocodile is not a mammal.", 1),
        ("What is a tomato not, botanically?", "vegetable", "A tomato is not a vegetable.", 1),
        ("Name a drink that Ann does not like.", "coffee", "She likes tea but not coffee.", 1),
        ("Which is it, spam or not spam?", "spam", "It is **not** spam.", 0),
        (QUESTIONS[1], "spam", "At first I thought it is not spam. But it is spam.", 1),
        (QUESTIONS[0], "not spam", "I don't think it is not spam.", 0),
        (QUESTIONS[0], ["ham", "not spam"], "It is ham, not junk.", 1),
        (QUESTIONS[0], ["ham", "not spam"], "It is spam instead of ham.", 0),
    ],
)
def test_other_negations_keep_their_meaning(question, answer, response, expected):
    assert ExactMatch()([response], [answer], [question]) == [expected]
