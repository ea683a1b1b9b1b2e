"""Tasks in the forms of HumanEval and MBPP, and the isolation of forked solutions."""

import asyncio

import psutil
import pytest

from nemo_aligner.data.nlp.prompt_records import with_prompt
from nemo_aligner.rewards.extraction.code_tasks import with_asserts
from nemo_aligner.rewards.graders.python_tests import PassesTests

STUB = 'import math\n\ndef twice(x):\n    return 2 * x\n\ndef half(x):\n    """Round down."""\n'
BODY = "    return math.floor(x / 2)\n"
HUMANEVAL = {"prompt": STUB, "entry_point": "half", "test": "def check(f):\n    assert f(twice(4)) == 4"}


def rewards(record, *responses):
    record, rows = with_prompt(record), len(responses)
    columns = [record["tests"]] * rows, [record.get("entry_point")] * rows
    return asyncio.run(PassesTests(num_processes=1)(responses, *columns, records=[record] * rows))


def test_continuations_and_imports():
    responses = BODY, BODY + "\nprint(half(", BODY + "\nassert half(1)", f"```python\ndef half(x):\n{BODY}```"
    assert rewards(HUMANEVAL, *responses, "    return 0") == [1, 1, 1, 1, 0]


def test_solution_cannot_replace_helper_of_tests():
    assert rewards(HUMANEVAL, "def twice(x): return x\ndef half(x): return x") == [0]


def test_mbpp():
    record = {"text": "Halve a number.", "test_setup_code": "n = 8", "test_list": ["assert half(n) == 4"]}
    responses = "def half(x): return x / 2", "def halve(x): return x / 2", "def halve(x): return x"
    assert rewards(record, *responses) == [1, 1, 0]
    assert rewards({**record, "text": "Write half(x)."}, *responses) == [1, 0, 0]


def test_forks_share_no_state_or_sockets():
    solution = """
import os, stat, sys
def look():
    sys.runs, sockets = getattr(sys, "runs", 0) + 1, 0
    for file in range(64):
        try: sockets += stat.S_ISSOCK(os.fstat(file).st_mode)
        except OSError: pass
    return sys.runs, sockets
"""
    before = set(psutil.Process().children(recursive=True))
    assert rewards({"text": "Look.", "tests": "assert look() == (1, 1)"}, solution, solution) == [1, 1]
    assert set(psutil.Process().children(recursive=True)) <= before


def test_a_response_may_close_the_block_of_the_prompt():
    record, code = {"text": "Write double(x).\n```python\n", "tests": "assert double(2) == 4"}, "def double(x): return "
    responses = f"{code}2 * x\n```", f"{code}2 * x\n```\nIt doubles.", f"Sure\n```\n{code}2 * x\n```", f"{code}x\n```"
    assert rewards(record, *responses) == [1, 1, 1, 0]
    assert rewards({**record, "text": f"{record['text']}def double(x):\n"}, "    return 2 * x\n```") == [1]


def test_code_in_tags():
    record = {"text": "Write double(x).", "tests": "assert double(2) == 4"}
    for wrapper in (
        "Here: <answer><code>@</code></answer> It doubles.",
        "```python\n@\n```\n<code>f(2)</code>",
        "[PYTHON]\n@\n[/PYTHON]",
        "@\n[DONE]",
        "<answer>```python\n@\n```</answer>",
    ):
        responses = (wrapper.replace("@", f"def double(x): return {value}") for value in ("2 * x", "x"))
        assert rewards(record, *responses) == [1, 0], wrapper


@pytest.mark.parametrize(
    "tests",
    [
        "try:\n    f(1) < 3\nexcept Exception:\n    pass\nelse:\n    assert False",
        "with pytest.raises(Exception):\n    f(1) < 3",
        "with self.assertRaises(Exception):\n    if True:\n        f(1) < 3",
    ],
)
def test_a_comparison_that_should_raise_is_not_asserted(tests):
    """An AssertionError would count as the exception that the test expects."""
    assert with_asserts(f"{tests}\nf(2) == 4") == f"{tests}\nassert f(2) == 4"


def test_comparisons_are_asserted():
    for tests in (["double(2) == 4"], "é = 2; (double(é)\n == 4)", "def test_it():\n    not double(2) - 4"):
        responses = "def double(x): return 2 * x", "def double(x): return x"
        assert rewards({"text": "Write double(x).", "tests": tests}, *responses) == [1, 0], tests


def test_tests_that_check_nothing_are_an_error():
    with pytest.raises(ValueError, match="no assert"):
        PassesTests.check_record({"tests": ["print(double(2) == 4)"]})


@pytest.mark.parametrize("column", ["prompt", "starter_code", "test_setup_code", "question"])
def test_a_solution_sees_the_imports_of_its_row(column):
    record = {"query": "Count.", column: "from collections import *\n", "tests": "assert most([5, 6, 5]) == 2"}
    solutions = [f"def most(items):\n    return {name}(Counter(items).values())" for name in ("max", "min")]
    assert rewards(record, *solutions) == [1, 0]


def test_tests_may_use_the_helpers_and_the_star_imports_of_a_preamble():
    preamble = "from collections import *\ndef last(items):\n    return deque(items).pop()\n"
    test = "def check(candidate):\n    assert candidate([1, 2]) == last([1, 2])\n"
    record = {"query": "Return the last item.", "prompt": preamble, "entry_point": "Solution().f", "test": test}
    solutions = [f"class Solution:\n    def f(self, items):\n        return items[{index}]" for index in (-1, 0)]
    assert rewards(record, *solutions) == [1, 0]


@pytest.mark.parametrize("shown", ["from math import *", "import this", "import sys; print(sys.stdin.read())"])
def test_code_in_the_question_changes_no_solution_that_does_not_need_it(shown):
    record = {"question": f"Fix this:\n{shown}", "tests": [{"input": "8", "output": "8"}]}
    assert rewards(record, "print(pow(int(input()), 1))", "pass") == [1, 0]
