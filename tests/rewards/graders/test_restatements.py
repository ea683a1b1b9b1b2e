"""One answer that is stated twice is no conflict; two different answers are. The cases are model-labelled."""

from collections.abc import Callable

import pytest

from nemo_aligner.rewards.graders.maths import MathAnswer
from nemo_aligner.rewards.graders.texts import ExactMatch, MultipleChoice

pytestmark = pytest.mark.usefixtures("without_limits")

GRADERS = [(MathAnswer, "56"), (MathAnswer, "B"), (MultipleChoice, "B")]
LISTED = "What is 7 * 8?\nA. 48\nB. 56\nC. 64"
INLINE = r"What is 7 * 8? $\textbf{(A)}\ 48 \qquad \textbf{(B)}\ 56 \qquad \textbf{(C)}\ 64$"


def assert_verdicts(grader: Callable, question: str, reference: str, right: list[str], wrong: list[str]) -> None:
    expected = dict.fromkeys(right, 1.0) | dict.fromkeys(wrong, 0.0)
    rows = len(expected)
    rewards = grader()(prompts=[question] * rows, responses=[*expected], answer=[reference] * rows)
    assert dict(zip(expected, rewards, strict=True)) == expected


@pytest.mark.parametrize("question", [LISTED, INLINE], ids=["listed", "inline"])
@pytest.mark.parametrize("grader, reference", GRADERS)
def test_value_and_label(grader: Callable, reference: str, question: str) -> None:
    right = [
        "The answer is 56. So the answer is (B)",
        "The answer is (B). So the answer is 56.",
        r"We get \boxed{56}, which is option \boxed{\text{(B)}}.",
        r"\boxed{\textbf{(B)}\ 56}",
        '{"reasoning": "The answer is 56.", "answer": "B"}',
    ]
    wrong = [
        "The answer is 56. So the answer is (C)",
        r"\boxed{64} \boxed{B}",
        r"\boxed{56} \boxed{A} \boxed{B}",
        r"\boxed{48} \boxed{56} \boxed{B}",
    ]
    assert_verdicts(grader, question, reference, right, wrong)


@pytest.mark.parametrize("grader, reference", [(MathAnswer, "56"), (MultipleChoice, "B")])
def test_value_and_label_without_options(grader: Callable, reference: str) -> None:
    wrong = [r"\boxed{56} \boxed{A} \boxed{B}", r"\boxed{48} \boxed{56} \boxed{B}"]
    assert_verdicts(grader, "What is 7 * 8?", reference, [r"\boxed{56} \boxed{B}"], wrong)


def test_label_with_the_text_of_another_option() -> None:
    right = ["The answer is B (4).", "The answer is 4 (B).", "The answer is B (even)."]
    wrong = ["The answer is B (5).", "The answer is 5 (B).", "The answer is (B) 5."]
    assert_verdicts(MultipleChoice, "What is 2 + 2?\nA. 3\nB. 4\nC. 5", "B", right, wrong)


@pytest.mark.parametrize("reference, rival", [("3.10", "3.1"), ("02134", "2134"), ("1/2", "2/4"), ("1/2", "0.5")])
def test_hedged_texts_differ_though_equal_as_numbers(reference: str, rival: str) -> None:
    right = [rf"It is old or new. \boxed{{{reference}}}", rf"\boxed{{{reference}}} or \boxed{{{reference}}}"]
    wrong = [
        rf"\boxed{{{rival}}} or \boxed{{{reference}}}",
        rf"\boxed{{{reference} or {rival}}}",
        f"The answer is {reference}. Or maybe the answer is {rival}.",
    ]
    assert_verdicts(ExactMatch, "Which is it?", reference, right, wrong)


def test_another_form_of_an_option() -> None:
    right = [r"\boxed{0.25}, so \boxed{B}", r"\boxed{B} \boxed{25\%}"]
    assert_verdicts(MultipleChoice, "Chance?\nA. 1/5\nB. 1/4", "B", right, [r"\boxed{0.2}, so \boxed{B}"])
    assert_verdicts(MultipleChoice, "Mass?\nA. 5\nB. 5 kg", "B", [r"\boxed{5 kg} \boxed{B}"], [r"\boxed{5} \boxed{B}"])


@pytest.mark.parametrize("grader, reference", [(MathAnswer, "56"), (ExactMatch, "56"), (MultipleChoice, "B")])
def test_json_fields(grader: Callable, reference: str) -> None:
    right = [
        '{"reasoning": "7 * 8 = 56. Therefore, the final answer is 56.",\n "answer": "56"}',
        '```json\n{ "reasoning": "So the answer is 56.\\n", "answer": "56" } ```',
        '{"answer": 56, "explanation": "A shortcut is 64 - 8.", "confidence": 0.9}',
        "{'steps': ['The answer is 56'], 'final_answer': 56}",
    ]
    wrong = [
        '{"reasoning": "So the answer is 64.", "answer": 56}',
        '{"answer": 56, "final_answer": 64}',
        '{"answer": 56, "alternative": 64}',
        '{"answer": 56, "maybe": 64}',
        '{"answer": ["56", "64"]}',
    ]
    assert_verdicts(grader, LISTED, reference, right, wrong)


def test_two_forms_of_a_value() -> None:
    right = [
        r"\boxed{1/8} \boxed{2/16}",
        r"\boxed{\frac{1}{8} \text{ or } 0.125}",
        "The answer is 1/8 (0.125).",
        "The answer is 1/8, i.e. 0.125.",
    ]
    wrong = [
        r"\boxed{2/16} \boxed{3/24}",
        r"\boxed{1/8} \boxed{0.14}",
        "The answer is 1/8, i.e. 0.2.",
        r"\boxed{1/8} \boxed{0.1}",
        r"\boxed{\frac{1}{8} \text{ or } 0.2}",
        r"\boxed{1/8} \boxed{0.125x}",
    ]
    assert_verdicts(MathAnswer, "What is the chance?", "1/8", right, wrong)


def test_negation_and_bound_are_other_answers() -> None:
    wrong = [r"\boxed{56} \boxed{not 56}", "The answer is 56. The answer is more than 56."]
    assert_verdicts(MathAnswer, "What is the product?", "56", [r"\boxed{56} \boxed{56 apples}"], wrong)


def test_rounded_form() -> None:
    wrong = [r"\boxed{0.667}", r"\boxed{2/3} \boxed{0.66}"]
    assert_verdicts(MathAnswer, "What is the chance?", "2/3", [r"\boxed{\frac{2}{3}} \approx \boxed{0.667}"], wrong)


@pytest.mark.parametrize("options", [("$13.50", "$8.00", "$10.00"), ("13.5 m", "8 m", "10 m")])
def test_a_boxed_number_names_the_choice_that_has_it_with_a_unit(options: tuple[str, ...]) -> None:
    question = "Which?\n" + "\n".join(f"{label}. {text}" for label, text in zip("ABC", options, strict=True))
    wrong = [r"\boxed{8}. The answer is C", r"\boxed{10} \boxed{A}", r"\boxed{100}"]
    assert_verdicts(MultipleChoice, question, "C", [r"It is $\boxed{10}$. The answer is (C)."], wrong)


def test_a_number_that_two_choices_have_names_neither() -> None:
    assert_verdicts(MultipleChoice, "Which?\nA. 10 cm\nB. 10 m", "B", [r"\boxed{10 m}"], [r"\boxed{10}"])
