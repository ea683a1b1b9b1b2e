"""Rewards and tools give the same results from a file, from an import and from a cell of a real kernel."""

import json
from pathlib import Path

import pytest

from tests.support.mock_endpoint import reply, server  # noqa: F401

pytestmark = pytest.mark.slow

CHECKS = """
def has_format(text):
    return float(text.startswith("<think>"))

def make(weight):
    return lambda completions, **_: [weight * (len(text) > 10) for text in completions]
"""
RESPONSE = "<think>Is it 4?</think>5"
# By name, the source that defines a reward of that name, and its value for `RESPONSE`
REWARDS = {
    "closure": ("import checks\nclosure = checks.make(2.0)\nclosure.reward_sees = 'full'", 2),
    "calls_module": (
        "import checks\ndef calls_module(responses): return map_(checks.has_format, responses)\n"
        "calls_module.reward_sees = 'full'", 1,
    ),
    "documented": ('def documented(responses):\n    "Not in <think>."\n    return [float("4" in responses[0])]', 0),
    "with_pattern": (
        "import re\nTAG = re.compile('<think>')\n"
        "def with_pattern(responses): return [len(TAG.findall(responses[0]))]\nwith_pattern.reward_sees = 'full'", 1,
    ),
    "cached": (
        "import functools\n@functools.cache\ndef fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)\n"
        "def cached(responses): return [fib(int(responses[0]))]", 5,
    ),
    "Lazy": (
        "import functools\nclass Lazy:\n    @functools.cached_property\n    def value(self): return 3\n"
        "    def __call__(self, responses): return [self.value]", 3,
    ),
    "pooled": (
        "from concurrent.futures import ProcessPoolExecutor\ndef twice(text): return 2 * int(text)\n"
        "def pooled(responses):\n    with ProcessPoolExecutor(1) as pool:\n"
        "        return [*pool.map(twice, responses)]", 10,
    ),
    "validated": (
        "import pydantic\nclass Plan(pydantic.BaseModel):\n    step: 'Step'\n"
        "class Step(pydantic.BaseModel):\n    n: int\n"
        "def validated(responses): return [Plan(step={'n': responses[0]}).step.n]", 5,
    ),
    "hinted": (
        "import dataclasses, typing\n@dataclasses.dataclass\nclass Tree:\n    leaf: 'Leaf'\nclass Leaf:\n    size = 7\n"
        "def hinted(responses): return [typing.get_type_hints(Tree)['leaf'].size]", 7,
    ),
    "evaluated": ("from math import floor\ndef evaluated(responses): return [eval(f'floor({responses[0]}.5)')]", 5),
}  # fmt: skip
PREAMBLE = "def map_(function, values): return [function(each) for each in values]\n"
TOOLS = '''
from random import random
notes = []

def remember() -> str:
    """Store a number."""
    notes.append(random())
    return "stored"

def recall() -> str:
    """List the stored numbers."""
    return str(notes)
'''


@pytest.fixture
def value_of(tmp_path, monkeypatch):
    """A function that runs a cell in a kernel, and returns the JSON value of its variable `result`."""
    from jupyter_client.manager import start_new_kernel  # `make test` collects this file without installing Jupyter

    def run(cell):
        shown, cell = [], f"result = None\n{cell}\nopen({str(tmp_path / 'result')!r}, 'w').write(json.dumps(result))"
        done = client.execute_interactive(cell, output_hook=lambda each: shown.append(each["content"]), timeout=400)
        assert done["content"]["status"] == "ok", shown
        return json.loads((tmp_path / "result").read_text())

    monkeypatch.chdir(tmp_path)
    Path("checks.py").write_text(CHECKS)
    manager, client = start_new_kernel(cwd=str(tmp_path))
    run(f"import importlib, json, os, nemo_aligner\nROWS = [{{'prompt': 'a', 'response': {RESPONSE!r}}}]")
    yield run
    client.stop_channels()
    manager.shutdown_kernel(now=True)


def test_rewards(value_of):
    def scores(rewards):
        row = value_of(f"result = nemo_aligner.score(ROWS, reward=[{', '.join(rewards)}]).table.to_dict('records')[0]")
        return [value for name, value in row.items() if name.startswith("reward_")]

    for name, (source, _) in REWARDS.items():
        Path(f"of_{name}.py").write_text(PREAMBLE + source)
        value_of(PREAMBLE + source)
    expected = [value for _, value in REWARDS.values()]
    assert scores(repr(f"of_{name}.py:{name}") for name in REWARDS) == expected
    assert scores(REWARDS) == expected
    value_of(f"import {', '.join(f'of_{name}' for name in REWARDS)}\nos.mkdir('other')\n%cd other")
    assert scores(f"of_{name}.{name}" for name in REWARDS) == expected
    value_of("of_documented.documented.reward_sees = 'full'\nof_calls_module.calls_module.reward_sees = 'answer'")
    assert scores(["of_documented.documented", "of_calls_module.calls_module"]) == [1, 0]


def test_tools(value_of, server):  # noqa: F811
    def answer(request):
        results = [each["content"] for each in request["messages"] if each["role"] == "tool"]
        if len(results) == 2:
            return reply(results[-1])
        function = {"name": ("remember", "recall")[len(results)], "arguments": "{}"}
        return reply(None, "tool_calls", tool_calls=[{"id": "c", "type": "function", "function": function}])

    def responses(name, tools):
        rows = f"nemo_aligner.generate({server.url!r}, prompts=['Go.'], tools={tools}, output='{name}.jsonl')"
        return value_of(f"result = {rows}.table.response.tolist()")

    server.answer = answer
    Path("mine.py").write_text(TOOLS)
    value_of(f"{TOOLS}\nimport mine")
    expected = responses("file", "'mine.py:remember,recall'")
    assert len(json.loads(expected[0])) == 1
    assert responses("import", "[mine.remember, mine.recall]") == responses("cell", "[remember, recall]") == expected
