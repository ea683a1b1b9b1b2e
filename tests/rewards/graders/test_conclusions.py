"""The rule of docs/reference/graders.md, and the comparison of values. The cases are model-labelled."""

import pytest

from nemo_aligner.rewards.graders.maths import MathAnswer
from nemo_aligner.rewards.graders.texts import ExactMatch, MultipleChoice

pytestmark = pytest.mark.usefixtures("without_limits")


def rewards(grader, question, reference, *responses):
    return grader(prompts=[question] * len(responses), responses=responses, answer=[reference] * len(responses))


@pytest.mark.parametrize(
    "reference, equal, unequal",
    [
        ("4125", "4,125", "4.125"),
        ("4.125", r"\frac{33}{8}", "4125"),
        ("2,9", "9,2", "9"),
        ("1\u00a0250", "1250", "250"),
        ("3 x+5 h", "5h+3x", "3x+5"),
        (r"8\text{ cm}", "8 centimetres", r"8\text{ km}"),
        (r"8\text{ m/s}", r"8\,\frac{\mathrm{m}}{\mathrm{s}}", "8 km/h"),
        ("8", "8m", "8x"),
        ("6:30", "06:30", "3:15"),
        (r"\text{6:30 p.m.}", r"6:30\text{ PM}", r"6:30\text{ a.m.}"),
        (r"\frac{1}{3^{50}}", r"\dfrac{1}{3^{50}}", r"\frac{1}{3^{49}}"),
        (r"The roots are $\boxed{2}$ and $\boxed{5}$.", "5, 2", "5"),
        (r"\begin{pmatrix}1/2\\3\end{pmatrix}", r"\begin{bmatrix}0.5\\3\end{bmatrix}", "3"),
    ],
)
def test_values(reference, equal, unequal):
    assert rewards(MathAnswer(), "Solve.", reference, rf"\boxed{{{equal}}}", rf"\boxed{{{unequal}}}") == [1, 0]


@pytest.mark.parametrize("heading", ["2. **Subtract:**", "#### Step 2: Subtract", "#### 2. Subtract"])
def test_step_number_is_no_answer(heading):
    response = f"{heading}\n9 - 4 = 5"
    assert [rewards(MathAnswer(), "How many remain?", reference, response) for reference in "52"] == [[1], [0]]


def test_choices_labelled_with_digits():
    question = "Which is a metal?\n1. oak\n2. tin\n3. wool"
    assert rewards(MultipleChoice(), question, "2", "#### Result\nThe answer is 2.", "B", "2 or 3") == [1, 1, 0]


@pytest.mark.parametrize(
    "response",
    ["Lima,Cusco,Puno", "Lima Cusco Puno.", "It is Cusco Lima Puno Ica.", "Lima is big. Cusco has ruins. Go to Puno."],
)
def test_lists_of_phrases(response):
    assert rewards(ExactMatch(normalize=True), "What is the capital of Peru?", "Lima", response) == [0]
