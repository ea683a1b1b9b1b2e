"""Reference answers with units can be matched. The cases are model-labelled."""

from collections.abc import Callable

import pytest

from nemo_aligner.rewards.graders.maths import MathAnswer
from nemo_aligner.rewards.graders.texts import ExactMatch

pytestmark = pytest.mark.usefixtures("without_limits")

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
    grader().check_record({"answer": reference})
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
        ("25 °C", "The answer is 25 °C.", "The answer is 25 °F."),
        ("25 °C", "It is 25 degrees.", "It is 25°F."),
        (r"25^\circ\text{C}", r"\boxed{25}", r"\boxed{25^{\circ}\mathrm{F}}"),
        ("2 abc", r"\boxed{2abc}", r"\boxed{2}"),
    ],
)
def test_spellings_of_a_unit(reference: str, right: str, wrong: str) -> None:
    assert rewards(MathAnswer, reference, right, wrong) == [1, 0]


def test_hedged_or_extended_reference() -> None:
    right = ["She is 5 km north of the camp.", "It could be far. She ends up 5 km north, not south."]
    wrong = [
        "The answer is 5 km north or south.",
        "The answer is 5 km north, or maybe south.",
        "The answer is 5 km north. Or maybe south.",
        "The answer is south or 5 km north.",
        r"\boxed{5 km north or south}",
        "The answer is 5 km north west.",
        "The answer is 5 km north, south, east.",
        "She is 5 km north of the camp, or south of it.",
    ]
    assert rewards(MathAnswer, "5 km north", *right, *wrong) == [1] * len(right) + [0] * len(wrong)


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


@pytest.mark.parametrize("unit", ["cups", "杯"])
@pytest.mark.parametrize("display", ["$$\n{}\n$$", "\\[\n{}\n\\]", "   $$\n   {}\n   $$  ", "$$\r\n{}\r\n$$"])
def test_displayed_formula_can_end_with_a_unit(display: str, unit: str) -> None:
    formulas = (rf"{calculation} \text{{ {unit}}}" for calculation in ("60 - 40 = 20", "20 + 40 = 60"))
    assert rewards(MathAnswer, "20", *(f"She needs:\n{display.format(each)}" for each in formulas)) == [1, 0]


def test_displayed_value_is_not_read_as_a_statement() -> None:
    value = "\n$$\n42 \\text{ m}\n$$\n"
    assert rewards(MathAnswer, "42", f"The answer is not{value}", f"Is it{value}?") == [0, 0]


@pytest.mark.parametrize(
    "reference, equation, reward",
    [
        ("60", r"v = \frac{180\,\text{km}}{3\,\text{h}} = 60\,\text{km/h}", 1),
        ("2, 3", r"x_1 = 2, \quad x_2 = 3", 1),
        ("3", r"x_1 = 2, \quad x_2 = 3", 0),
    ],
)
def test_other_displayed_equations(reference: str, equation: str, reward: int) -> None:
    assert rewards(MathAnswer, reference, f"We get:\n\n$$\n{equation}\n$$") == [reward]
