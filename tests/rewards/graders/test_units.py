"""Reference answers with units can be matched. The cases are model-labelled."""

from collections.abc import Callable

import pytest

from nemo_aligner.rewards.graders.maths import MathAnswer
from nemo_aligner.rewards.graders.texts import ExactMatch

REFERENCES = [
    "5 m", "5 cm^2", "60 km/h", "60 miles per hour", r"12\text{ square feet}", "12 sq. ft.", "90 degrees", r"90^\circ",
    "25%", "$5", "$3/hour", "Rs. 500", "5 eV", "5 J/(kg K)", r"9.8 \text{ m s}^{-2}", r"$4\pi$ cm$^2$", "3 p.m.",
    "3 hours 20 minutes", r"\text{3 hours 20 minutes}", "5 feet 6 inches", "2 1/2 cups", "9 (apples)", "5 men",
    "5 cm by 3 cm", "at least 5 km", "5 km north", "5 \u7c73",
]  # fmt: skip


def rewards(grader: Callable, reference: str, *responses: str) -> list[float]:
    rows = len(responses)
    return grader()(prompts=["What is the result?"] * rows, responses=responses, answer=[reference] * rows)


@pytest.mark.parametrize("reference", REFERENCES)
@pytest.mark.parametrize("grader", [MathAnswer, ExactMatch])
def test_checked_reference_matches_itself(grader: type[MathAnswer | ExactMatch], reference: str) -> None:
    grader.check_record({"answer": reference})
    responses = reference, f"The answer is {reference}.", rf"\boxed{{{reference}}}", f"#### {reference}"
    assert rewards(grader, reference, *responses) == [1] * len(responses)


@pytest.mark.parametrize(
    "reference, right, wrong",
    [
        ("60 mph", "It goes 60 miles per hour.", "It goes 60 km per hour."),
        ("5 miles", "He runs 5 miles per day.", "He runs 5 km per day."),
        (r"5\text{ cm}^2", r"The area is $5\text{ cm}^2$.", r"The area is $5\text{ cm}^3$."),
        ("12 sq ft", r"\boxed{12\text{ ft}^2}", r"\boxed{12\text{ m}^2}"),
        ("9 (apples)", r"\boxed{9}", r"\boxed{8}"),
        ("5 GB", "It holds 5.", "It holds 5 MB."),
        ("3 pm", "They meet at 3 PM.", "They meet at 3 am."),
        ("5 km north", "She ends up 5 kilometres north.", "She ends up 5 km south."),
        ("2 abc", r"\boxed{2abc}", r"\boxed{2}"),
    ],
)
def test_spellings_of_a_unit(reference: str, right: str, wrong: str) -> None:
    assert rewards(MathAnswer, reference, right, wrong) == [1, 0]


def test_compound_quantity() -> None:
    right = ["It takes 3 hours and 20 minutes.", r"\boxed{3\text{ h } 20\text{ min}}", "So t = 3 hr., 20 min."]
    wrong = [
        r"\boxed{3}",
        "It takes 3 or 20.",
        "It takes 13 hours 20 minutes.",
        "It takes 20 hours 3 minutes.",
        "It takes 3 hours 20 minutes or 4 hours.",
        "It takes 3 hours 20 minutes 5 seconds.",
        "It is not 3 hours 20 minutes.",
    ]
    assert rewards(MathAnswer, "3 hours 20 minutes", *right, *wrong) == [1] * len(right) + [0] * len(wrong)
