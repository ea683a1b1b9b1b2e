"""The fallback for what a function sees, and the arguments that win over it."""

import pytest

from nemo_aligner.chat.reasoning import Message
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.functions.call import load_function
from nemo_aligner.rewards.texts import response_text

TEXT = "<think>so</think>8"
RESPONSE = response_text(Message.parse({"role": "assistant", "content": TEXT}))


@pytest.fixture
def load(tmp_path):
    def loaded(code, sees="auto"):
        (tmp_path / "mine.py").write_text(code, encoding="utf-8")
        return load_function(Source("reward", f"{tmp_path}/mine.py:f"), {}, sees=sees)

    return loaded


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("pass  # drop <think> first", "8"),
        ('"""Drops\n    </think> and [THINK]."""', "8"),
        ('é = "é"; "<think>"', "8"),
        ('"é"; tag = "<think>"', TEXT),
        ('tag = "# <think>"', TEXT),
        ('tag = f"<think>{1}"  # and so on', TEXT),
    ],
)
def test_comments_and_docstrings_do_not_count(load, line, expected):
    code = f"def f(responses):\n    {line}\n    return responses\n"
    assert load(code)([""], [RESPONSE]) == [expected]
    assert (load(code).description == load(code, "full").description) == (expected == TEXT)


@pytest.mark.parametrize(
    ("parameter", "record", "expected"),
    [
        ("reasoning", {}, ["so"]),
        ("reasoning=None", {}, ["so"]),
        ("reasoning=False", {}, False),
        ("reasoning=False", {"reasoning": "mine"}, ["mine"]),
        ("reasoning", {"reasoning": ""}, [""]),
    ],
)
def test_a_column_or_a_default_wins_over_the_reasoning(load, parameter, record, expected):
    function = load(f"def f(responses, {parameter}):\n    return reasoning\n")
    assert function([""], [RESPONSE], records=[record]) == expected


@pytest.mark.parametrize("view", ["raw_responses", "response_tokens", "reasoning"])
def test_a_column_can_follow_another_view_of_the_responses(load, view):
    function, record = load(f"def f({view}, answer):\n    return answer\n"), {"answer": "billing"}
    assert function.signature.problem_with(record) is None and "answer" in function.signature.record_keys
    assert function([""], [RESPONSE], records=[record], raw_responses=[TEXT], response_tokens=[[1]]) == ["billing"]
