"""A sentence that goes from an equation to its solution concludes with the solution. The cases are model-labelled."""

import pytest

from nemo_aligner.rewards.graders.maths import MathAnswer

pytestmark = pytest.mark.usefixtures("without_limits")


def reward(reference: str, response: str) -> float:
    return MathAnswer()(prompts=["Find the unknown."], responses=[response], answer=[reference])[0]


@pytest.mark.parametrize(
    "reference, response",
    [
        ("-2", "This leaves 14 + 7k = 0, which simplifies to k = -2."),
        ("9", "We get 5n = 8n - 27, which simplifies to 3n = 27, and finally n = 9."),
        ("9", r"Then \(3n - 27 = 0\), \(3n = 27\), \(n = 9\)."),
        ("9", "We have $3n = 27$, or $n = 9$."),
        ("9", "3n = 27, and n is 9."),
        ("9", "n = 2n - 9, which simplifies to n = 9."),
        ("9", "n = 13 - 4, which simplifies to n = 9."),
        ("9", r"$3\theta = 27$ has the solution $\theta = 9$."),
        ("9", "With k = 3, we have k + n = 12 and n = 9."),
        ("9", "The answer is 3n = 27, which simplifies to n = 9."),
        ("9", r"\boxed{3n = 27 \Rightarrow n = 9}"),
        ("9", "n = 27/3\nn = 9"),
        ("9", "Cost = Rent + Food\nCost = 5 + 4\nCost = 9"),
        ("9", "3x + 3y = 27, which simplifies to x + y = 9."),
        ("2/5", "5x = 2, which gives x = 2/5 or 0.4."),
        ("1, 6", "x^2 - 7x + 6 = 0, which gives x = 1 or x = 6."),
        ("(5, 2)", "x + y = 7 and x - y = 3 give x = 5, y = 2."),
        ("4", "The answer is 2x = 8, x = 4."),
        ("36", "10n = 360, and dividing by 10, n = 36."),
        ("3.33", "3x = 10, x = 3.33"),
        ("30", r"$\sin x = 1/2$, $x = 30$"),
        ("1, 6", "x - 1 = 0 and x - 6 = 0, x = 1, x = 6"),
        ("x > 4", "3x + 1 > 13, which simplifies to x > 4."),
    ],
)
def test_solution_counts(reference: str, response: str) -> None:
    assert reward(reference, response) == 1


@pytest.mark.parametrize(
    "response",
    [
        "3n = 9, which simplifies to n = 3.",
        "3n = 24 or n = 9.",
        "3n = 24, perhaps n = 9.",
        "3n = 27, which gives n = 9 or 10.",
        "n^2 = 81, which gives n = -9 or n = 9.",
        "n^2 = 81, which gives n = -9 and n = 9.",
        "2n = 6, 2n = 10, 2n = 14, n = 9",
        "n+0 = 3, n+0 = 5, n = 9",
        "n + k = 3, n + k = 5, n = 9",
        "2n = 16 = 18, n = 9",
        "10n = 80, which simplifies to 8, 7, n = 9",
        "10n = 90, which simplifies to 8, 7, n = 9",
        "The answer is 2n = 6, n = 9.",
        r"\boxed{7, 8, 2n = 18, n = 9}",
        "n = 8, 3n = 27, n = 9",
        "n = 24/3\nn = 9",
        r"\boxed{8 \Rightarrow 9}",
    ],
)
def test_steps_and_hedges_score_zero(response: str) -> None:
    assert reward("9", response) == 0
