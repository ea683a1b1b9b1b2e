"""A function's fingerprint changes with what it does, and with nothing else."""

import importlib
import json
import os
import subprocess
import sys

import pytest

from nemo_aligner.rewards.find_function import Revision
from nemo_aligner.rewards.reach import Reach, is_users_file

PROGRAM = """
import collections, dataclasses, enum, functools, random, re
import numpy, pydantic
from math import log

LIMIT, WORDS, UNUSED = 3, {"one", "two", "three", "four"}, 1
BONUS, WEIGHTS = collections.defaultdict(int, {word: 1 for word in sorted(WORDS)}), numpy.array([0.5])
PATTERN, RANDOM = re.compile("a+"), random.Random()

class Kind(enum.Enum):
    SHORT, LONG = "short", "long"

class Plan(pydantic.BaseModel):
    steps: list["Step"]

class Step(pydantic.BaseModel):
    number: int = pydantic.Field(gt=4)

@dataclasses.dataclass
class Scale:
    factor: float = 2.0

    def __call__(self, value):
        return value * self.factor

@functools.cache
def size(text, offset=5):
    return len(text) + offset if text else size("-")

def times(factor):
    return lambda value: factor * value

ADAPTER = pydantic.TypeAdapter(list[Step])
PARTS, KINDS = [times(6), times(7)], {Kind.SHORT, Kind.LONG}

def score(text, sign):
    uses = WORDS, BONUS, WEIGHTS, PATTERN, RANDOM, Plan, PARTS, KINDS, log, ADAPTER
    return [sign * Scale()(size(each)) > LIMIT for each in text if each in {"x", "y", "z"}]

reward = functools.partial(score, sign=1)
"""
SAME = [
    ("", ""), ("\nLIMIT", "\n\n# moved\nLIMIT"), ("}, 1\n", "}, 2\n"), ("    uses =", '    """Score."""\n\n    uses ='),
    ("\nreward =", '\nsize("a"), RANDOM.random(), Plan(steps=[])\nreward ='),
]  # fmt: skip
OTHER = [
    ("= 3,", "= 4,"), ('"four"', '"five"'), ("word: 1", "word: 2"), ("0.5", "0.6"), ("a+", "a*"), ('"long"', '"wide"'),
    ("gt=4", "gt=5"), ("2.0", "3.0"), ("value * self", "value / self"), ("offset=5", "offset=6"),
    ("> LIMIT", "< LIMIT"), ("times(6), times(7)", "times(7), times(6)"), ('"z"', '"w"'), ("sign=1", "sign=-1"),
    ("sorted(WORDS)", "sorted(WORDS, reverse=True)"), ("from math", "from cmath"), ("list[Step]", "set[Step]"),
    ("\nreward =", '\nscore.reward_sees = "full"\nreward ='),
]  # fmt: skip
# Each program is pickled in one process and loaded in another, as in a job.
FINGERPRINTS = """
import json, os, pickle, sys, numpy, pydantic, __main__
from nemo_aligner.environments.pickling import pickled_together
from nemo_aligner.rewards.reach import Reach

def in_a_fork(work):
    reading, writing = os.pipe()
    if os.fork() == 0:
        with os.fdopen(writing, "wb") as file:
            file.write(work())
        os._exit(0)
    os.close(writing)
    return os.fdopen(reading, "rb").read()

pydantic.create_model("Imports", number=int)
for program in json.load(sys.stdin):
    content = in_a_fork(lambda: exec(program, vars(__main__)) or pickled_together([__main__.reward])[0])
    reach = lambda: Reach.of(pickle.loads(content), is_outline=sys.argv[1] == "True")
    print(in_a_fork(lambda: reach().fingerprint.encode()).decode(), flush=True)
"""


def fingerprints(edits, seed, is_outline):
    assert all(old in PROGRAM for old, _ in edits)
    programs = json.dumps([PROGRAM.replace(old, new, 1) for old, new in edits])
    variables = os.environ | {"PYTHONHASHSEED": seed}
    return subprocess.check_output(
        [sys.executable, "-c", FINGERPRINTS, str(is_outline)], input=programs, text=True, env=variables
    ).split()


@pytest.mark.parametrize("is_outline", [False, True])
def test_only_an_edit_with_an_effect_changes_the_fingerprint(is_outline):
    original, *others = fingerprints([("", ""), *OTHER], seed="1", is_outline=is_outline)
    assert len({original, *others}) == 1 + len(OTHER)
    assert fingerprints(SAME, seed="2", is_outline=is_outline) == [original] * len(SAME)


def test_a_patch_release_of_python_changes_no_function():
    def reward(text):
        try:
            return float(text)
        except ValueError:
            return 0

    def revision(function, python):
        return Revision(python, Reach.of(function).fingerprint, python, Reach.of(function, is_outline=True).fingerprint)

    before = revision(reward, "3.15.0")
    reward.__code__ = reward.__code__.replace(co_exceptiontable=b"")  # 3.15.1 changed these tables
    assert not revision(reward, "3.15.1").differs_from(before)
    assert revision(reward, "3.15.0")._replace(files="edited").differs_from(before)
    assert revision(lambda text: int(text), "3.15.1").differs_from(before)


@pytest.mark.parametrize("call", ["return helpers.check(text)", "import helpers; return helpers.check(text)"])
def test_the_users_modules_count(call, tmp_path, monkeypatch):
    def reach(limit):
        (tmp_path / "helpers.py").write_text(f"LIMIT = {limit}\ndef check(text): return len(text) > LIMIT\n")
        sys.modules.pop("helpers", None)
        importlib.invalidate_caches()
        exec(f"import helpers\ndef reward(text): {call}", names := {"__name__": "__main__"})
        return Reach.of(names["reward"])

    monkeypatch.syspath_prepend(tmp_path)
    assert reach(1) == reach(1) != reach(100) and reach(1).files == {tmp_path / "helpers.py"}
    del sys.modules["helpers"]


def test_a_docstring_counts_only_for_a_tool():
    def tool():
        """Look for <think>."""

    before = Reach.of(tool), Reach.of(tool, has_schema=True)
    tool.__doc__ = "Another description."
    assert Reach.of(tool) == before[0] and Reach.of(tool, has_schema=True) != before[1] and not before[0].texts
    assert Reach.of(lambda text: b"<think>" in text.encode()).texts == {"<think>"}


def test_a_package_from_pip_install_target_is_not_the_users(tmp_path):
    for name in ("installed.py", "mine.py"):
        (tmp_path / name).touch()
    (tmp_path / "installed-1.dist-info").mkdir()
    (tmp_path / "installed-1.dist-info/RECORD").write_text("installed.py,,\n")
    assert [is_users_file(str(tmp_path / name)) for name in ("installed.py", "mine.py")] == [False, True]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("int(x)\n try: int(y)\n except: return 0", "try:\n  int(x)\n  int(y)\n except: return 0"),
        ("return close(x, y, rel_tol=0.1)", "return close(x, y, abs_tol=0.1)"),
    ],
    ids=["a line moves into a try", "a keyword is renamed"],
)
def test_an_edit_that_keeps_the_instructions_counts(before, after):
    def fingerprint(body):
        exec(f"def reward(x, y):\n {body}", names := {"__name__": "__main__"})
        return Reach.of(names["reward"]).fingerprint

    assert fingerprint(before) == fingerprint(before) != fingerprint(after)
