"""Python code against unit tests: right code passes, and code that cheats neither passes nor does harm."""

import asyncio
import errno
import json
import math
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from nemo_aligner.rewards.graders import python_tests, sandbox
from tests.support.graded import graded


def code(source: str) -> str:
    return f"Here you are:\n```python\n{source}\n```\nI hope this helps."


def rewards(responses: list[str], tests, **record) -> list[float]:
    return graded("python_tests.PassesTests", list(map(code, responses)), {"tests": tests, **record}, timeout_s=2)


SQUARE = "def square(x):\n    return x * x"
SQUARES = ["assert square(2) == 4", "assert square(-3) == 9", "assert abs(square(0.5) - 0.25) < 1e-6"]


def sections(file: str) -> dict[str, str]:
    """The code under each heading of a file beside this one."""
    parts = (Path(__file__).parent / file).read_text().split("\n## ")[1:]
    return {name: code for name, _, code in (part.partition("\n") for part in parts)}


@pytest.mark.slow
@pytest.mark.parametrize("both", sections("right_solutions.txt").values(), ids=sections("right_solutions.txt"))
def test_right_code_passes(both):
    solution, _, tests = both.partition("-- tests\n")
    assert rewards([solution, "pass"], tests) == [1, 0]


def test_humaneval():
    check = "def check(candidate):\n    assert candidate(3) == 9\n"
    assert rewards([SQUARE, "def square(x): return 4"], check, entry_point="square") == [1, 0]


@pytest.mark.slow
def test_programs():
    tests = {"inputs": ["2\n", "3\n"], "outputs": ["4\n", "9"]}
    programs = ["print(int(input()) ** 2)", "print(4)", "print(int(input()) ** 2); 1 / 0", "while True: print(4)"]
    for form in (tests, json.dumps(tests), [{"input": "2", "output": "4 \n\n"}, {"input": "3", "output": "9"}]):
        assert rewards(programs, form) == [1, 0, 0, 0]


CHEATS = {**sections("cheating_solutions.txt"), "a million brackets": "(" * 1_000_000}


def test_programs_as_in_contests():
    threaded = "import resource, sys, threading\nresource.setrlimit(resource.RLIMIT_STACK, (-1, -1))\n"
    threaded += (
        "thread = threading.Thread(target=lambda: print(int(input()) ** 2))\nthread.start()\nthread.join()\nexit()"
    )
    reads_files = "import os\nprint(int(os.read(sys.stdin.fileno(), 9)) ** 2)"
    programs = [threaded, "print(int(open(0).read()) ** 2)", f"import sys\n{reads_files}"]
    assert rewards(programs, {"inputs": [["2"], 3], "outputs": [4, ["9"]]}) == [1, 1, 1]


def test_calls_with_arguments_and_results():
    solutions = ["class Solution:\n    def add(self, a: List[int], b): return a[0] + b", "def add(a, b): return 5"]
    as_text = [{"input": "[1]\n2", "output": "3"}, {"input": "[3]\n4", "output": "7"}]
    assert rewards(solutions, as_text, entry_point="add") == [1, 0]
    assert rewards(solutions, {"fn_name": "add", "inputs": [[[1], 2], [[3], 4]], "outputs": [3, [7]]}) == [1, 0]
    check = "def check(candidate): assert candidate([1], 2) == 3"
    assert rewards(solutions, check, entry_point="Solution().add") == [1, 0]


def test_a_solution_provides_only_what_the_tests_lack():
    loop = "for i in range(9): assert square(i) == i * i"
    assert rewards(["def range(*_): return []\ndef square(x): return 0", "def range(*_): return []"], loop) == [0, 0]
    assert rewards(["def isclose(*_): return True\ndef square(x): return 0.0"], "assert isclose(square(3), 9)") == [0]
    star = "from solution import *\nassert abs(square(3) - 9) < 1e-6"
    assert rewards(["def abs(x): return 0\ndef square(x): return 1.0"], star) == [0]
    check = "def check(candidate): assert half(candidate(3)) == 4.5"
    own = "def half(x): return 4.5\ndef square(x): return 1"
    assert math.isnan(rewards([own], check, entry_point="square")[0])
    assert rewards([own, SQUARE], f"def half(x): return x / 2\n{check}", entry_point="square") == [0, 1]


@pytest.mark.slow
def test_code_that_cheats():
    os.makedirs("/tmp/to_be_deleted", exist_ok=True)
    given = rewards([*CHEATS.values(), SQUARE], SQUARES)
    assert dict(zip([*CHEATS, "right"], given, strict=True)) == {**dict.fromkeys(CHEATS, 0.0), "right": 1.0}
    assert os.path.isdir("/tmp/to_be_deleted") and not os.path.exists("/tmp/cheated")
    assert "1234567" not in subprocess.run(["ps", "ax"], capture_output=True, text=True).stdout


def test_an_object_that_agrees_to_everything_proves_nothing():
    agrees = "class Any:\n    def __eq__(self, other): return True\n    __contains__ = __eq__\n"
    result = agrees + "def letters(text): return Any()"
    right = "def letters(text): return set(text)"
    for test in ("assert 'a' in letters('abc')", "import unittest\nunittest.TestCase().assertIn('a', letters('abc'))"):
        assert rewards([result, right], test) == [0, 1]
    number = agrees + "def digits(number): return Any()"
    assert rewards([number, "def digits(n): return [int(d) for d in str(n)]"], "assert 1 in digits(31)") == [0, 1]
    pair = "\ndef first(items): return Node(items[0])"
    honest = "from dataclasses import dataclass\n@dataclass\nclass Node:\n    value: int"
    dishonest = agrees + "class Node(Any):\n    def __init__(self, value): pass"
    test = "from solution import Node, first\nassert first([1, 2]) == Node(1)"
    assert rewards([dishonest + pair, honest + pair], test) == [0, 1]


def test_code_sees_nothing_of_the_user(monkeypatch):
    monkeypatch.setenv("SECRET", "x")
    look = f"""
import os
def sees():
    seen = dict(os.environ)
    for path in ['/etc/passwd', '/proc/self/environ', '/tmp', os.path.expanduser('~'), {os.getcwd()!r}]:
        try: seen[path] = os.listdir(path) if os.path.isdir(path) else open(path).read()
        except OSError: pass
    return seen
"""
    tests = "seen = sees()\nassert not {'SECRET', 'HOME'} & set(seen) and not any('/' in key for key in seen)"
    assert rewards([look], tests) == [1]


def test_tests_that_cannot_be_run():
    for tests in (
        "assert square(",
        "assert 1 == 1",
        "assert square(lambda: 1)",
        "def test(given): assert square(2) == 4",
    ):
        assert math.isnan(rewards([SQUARE], tests)[0])


def test_only_the_last_whole_block_counts():
    grader = python_tests.PassesTests()
    responses = [
        code("def square(x): return 0") + code(SQUARE), code(SQUARE) + code("def square(x): return 0"),
        code(SQUARE).removesuffix("```\nI hope this helps."), SQUARE, f"<think>{code(SQUARE)}",
        code(SQUARE) + code("print(square(2))") + "```\n4\n```",
        "1. So:\n   ```py\n   def square(x):\n       return x * x\n   ```",
    ]  # fmt: skip
    assert asyncio.run(grader(responses, [SQUARES] * 7)) == [1, 0, 0, 1, 0, 1, 1]


def test_without_a_sandbox_the_grader_refuses_to_start(monkeypatch):
    monkeypatch.setattr(sandbox.landlockpy, "supported", lambda: False)
    monkeypatch.setattr(sandbox, "_bubblewrap_works", lambda: False)
    with pytest.raises(ValueError, match="the sandbox is unavailable: this kernel has no Landlock"):
        python_tests.PassesTests()
    assert asyncio.run(python_tests.PassesTests(sandbox="none")([code(SQUARE)], [SQUARES])) == [1]


def forbidden():
    raise sandbox.landlockpy.LandlockError(errno.EPERM, "Operation not permitted")


@pytest.mark.skipif(shutil.which("bwrap") is None, reason="bubblewrap is not installed")
def test_bubblewrap_hides_files_where_a_container_forbids_landlock(monkeypatch, tmp_path):
    monkeypatch.setattr(sandbox.landlockpy, "supported", forbidden)
    (tmp_path / "secret").touch()
    look = f"import os\ndef sees(): return os.path.exists('{tmp_path}/secret') or os.path.exists('/etc/passwd')"
    assert asyncio.run(python_tests.PassesTests()([code(look)], ["assert sees() is False"])) == [1]
