"""Reading a response's answer and a dataset's reference, also if they are very long or malformed."""

import math

import pytest

from nemo_aligner.rewards.extraction.answers import after_thinking
from nemo_aligner.rewards.extraction.right_answers import right_answers, right_choice
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.functions.call import load_function
from nemo_aligner.rewards.graders import limited

MODULES = {"MathAnswer": "maths", "ExactMatch": "texts", "MultipleChoice": "texts"}


@pytest.mark.parametrize("grader", MODULES)
def test_no_answer_takes_forever(grader, monkeypatch):
    monkeypatch.setattr(limited, "_SECONDS", 0.2)
    function = load_function(Source("reward", f"nemo_aligner.rewards.graders.{MODULES[grader]}.{grader}"), {})
    responses = ["{" * 1_000_000 + "\\boxed{7}", "\\boxed{7}"]
    assert function(["3 + 4?"] * 2, responses, records=[{"answer": "7"}] * 2, finished=[True] * 2) == [0, 1]


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ("<answer>42</answer><reasoning>6 times 7</reasoning>", 1),
        ("<answer>42</answer>\n<reflection>Not \\boxed{41}.</reflection>\nI hope this helps.", 1),
        ("<thinking>\\boxed{41}</thinking><answer>42</answer><thought>or 43</thought>", 1),
        ("<answer>41</answer><reasoning>\\boxed{42}</reasoning>", 0),
        ("<reasoning>\\boxed{42}", 0),
        ("\\boxed{42}<think>no</think>", 0),
    ],
)
def test_an_answer_counts_before_or_after_a_block_that_the_prompt_asks_for(response, expected):
    grader = load_function(Source("reward", f"nemo_aligner.rewards.graders.{MODULES['MathAnswer']}.MathAnswer"), {})
    assert grader(["6 * 7?"], [response], records=[{"answer": "42"}], finished=[True]) == [expected]


def test_thoughts_that_the_prompt_has_begun():
    for prompt in ("<|User|>6 * 7?<|Assistant|><think>\n", "6 * 7?<think>"):
        assert after_thinking("Is it \\boxed{42}? I doubt", prompt) == ""
        assert after_thinking("42?</think>42", prompt) == "42"
    for prompt in (
        "6 * 7?<think>\n\n</think>\n\n",
        "Think between <think> and </think>.",
        "Begin with <think>, please.",
    ):
        assert after_thinking("42", prompt) == "42"


@pytest.mark.parametrize(
    "published, texts",
    [
        ({"value": "Yen", "aliases": ["Yen", "JPY"], "type": "WikipediaEntity"}, ["Yen", "JPY"]),
        ("{'text': array(['a b', 'c'], dtype=object), 'answer_start': array([3, 4])}", ["a b", "c"]),
        ("['Paris' 'City of Paris']", ["Paris", "City of Paris"]),
        ("[1, 2]", ["1", "2"]),
        (42.0, ["42.0", "42"]),
    ],
)
def test_answers_as_they_are_published(published, texts):
    assert right_answers(published, several=True) == texts


@pytest.mark.parametrize(
    "answer, choices, label",
    [
        (1, None, "B"), (1.0, ["x", "y"], "B"), ("1", ["x", "y"], "B"), ("(b)", None, "B"), ("y", ["x", "y"], "B"),
        ("2", {"text": ["x", "y"], "label": ["1", "2"]}, "2"), (1, {"text": ["x", "y"], "label": ["1", "2"]}, "1"),
    ],
)  # fmt: skip
def test_choices_as_they_are_published(answer, choices, label):
    assert right_choice(answer, {"choices": choices}, "")[0] == label


def test_an_answer_that_cannot_be_graded_is_refused_before_a_run():
    def problem(grader: str, **record) -> str | None:
        return load_function(Source("reward", f"nemo_aligner.rewards.graders.{grader}"), {}).signature.problem_with(
            record
        )

    assert problem("maths.MathAnswer", answer="#### 4") is None
    assert "the prompt's answer is empty: nan" in problem("maths.MathAnswer", answer=math.nan)
    assert "text without a marked result" in problem("maths.MathAnswer", answer="We add all the numbers " * 9)
    assert "object without text, value, aliases" in problem("texts.ExactMatch", answer={"id": 3})
    assert "neither a letter nor the index of a choice" in problem("texts.MultipleChoice", answer="Paris")
