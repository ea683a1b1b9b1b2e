"""A verdict does not depend on the tags or brackets that a prompt asks for, and a warning covers unknown ones."""

import pytest

from nemo_aligner.rewards.functions.scoring import score
from nemo_aligner.rewards.graders.majority import MajorityVote
from nemo_aligner.rewards.graders.maths import MathAnswer
from nemo_aligner.rewards.graders.texts import ExactMatch, MultipleChoice
from tests.support.loaded_rewards import load_reward_function

pytestmark = pytest.mark.usefixtures("without_limits")

WRAPPERS = [
    "<answer> @ </answer>", "<ANSWER> @ </ANSWER>", "<SOLUTION>@</SOLUTION>", "<SOLUTION>@", "<b>@</b>",
    "<start_working_out>Let me see.<end_working_out><SOLUTION>@</SOLUTION>", "<final_answer>\n@\n</final_answer>",
    "<final_answer>@</final_answer><confidence>90</confidence>", "<|begin_of_box|>@<|end_of_box|>",
    "[ANSWER]@[/ANSWER]", "The answer is {{@}}.", "Answer: {@}", "Answer: <@>", "<<@>>", "`@`", "**{{@}}**",
    "<answer>{{@}}</answer>", "<result>@</result>\n<confidence>90</confidence>", '<answer type="x">@</answer>',
]  # fmt: skip


def rewards(grader, answer, *responses):
    return grader(responses=responses, answer=[answer] * len(responses), prompts=["Which is it?"] * len(responses))


@pytest.mark.parametrize(
    ("grader", "right", "wrong"), [(MathAnswer, "18", "17"), (ExactMatch, "Paris", "Rome"), (MultipleChoice, "B", "C")]
)
def test_the_verdict_stays(grader, right, wrong):
    for wrapper in WRAPPERS:
        is_marked = grader is not ExactMatch or not wrapper.startswith(("<b>", "<<", "`", "**", "<result>"))
        before = "I have thought about it.\n" * is_marked
        responses = (before + wrapper.replace("@", each) for each in (right, wrong))
        assert rewards(grader(), right, *responses) == [1, 0], wrapper


def test_a_placeholder_in_a_tag_is_no_answer():
    responses = (
        "<solution>your answer</solution>\nThe answer is Bern.",
        "The answer is Bern.\n<solution>See above</solution>",
    )
    assert rewards(ExactMatch(), "Bern", *responses) == [1, 1]


def test_a_tagged_word_votes_although_numbers_precede_it():
    responses = ["91 = 7 * 13.\n<final_answer>No</final_answer>", "The answer is no.", "The answer is yes."]
    assert MajorityVote()(prompts=["Is it prime?"] * 3, responses=responses) == [1, 1, 0]
    responses = ["<final_answer>Bern</final_answer>", "Bern", "Basel"]
    assert MajorityVote()(prompts=["Which city?"] * 3, responses=responses) == [1, 1, 0]


def test_a_tag_in_the_reference_is_text():
    assert rewards(ExactMatch(), "<div>", "The answer is <div>", "The answer is <span>", "div") == [1, 0, 0]
    assert rewards(ExactMatch(), "List", "List<String>") == [0]


@pytest.mark.parametrize(("response", "num_warnings"), [("```\nx = 18\n```", 1), ("It is 18.", 0), ("It is -18.", 0)])
def test_many_missed_answers_get_one_warning(log_lines, response, num_warnings):
    function = load_reward_function("nemo_aligner.rewards.graders.maths.MathAnswer")
    columns = {"records": [{"answer": "18"}] * 2, "response_tokens": [[1]] * 2, "finished": [True] * 2}
    for _ in range(5):
        score(function, ["How many?"] * 2, [response] * 2, **columns)
    assert ["6 of 6 responses" in line and "18" in line for line in log_lines] == [True] * num_warnings


@pytest.mark.parametrize(("answer", "is_warned"), [("b > 3", True), ("x-1", True), ("B-52", False)])
def test_normalize_warns_of_operators(monkeypatch, answer, is_warned):
    monkeypatch.setattr("nemo_aligner.rewards.graders.texts.warn_once", (warnings := []).append)
    ExactMatch(normalize=True).traits.check_record({"answer": answer})
    assert len(warnings) == is_warned


def test_a_truncated_solution_is_no_answer():
    responses = ["<solution>She starts with 18", "<output>18</output>", "<final_answer>18</final_answer> Because"]
    assert MathAnswer()(["How many?"] * 3, responses, ["18"] * 3, finished=[False] * 3) == [0, 0, 1]
