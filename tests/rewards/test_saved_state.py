"""Calls after `SavedState` leave no trace once it is restored, wherever a function keeps its Python state."""

import importlib.util
import sys

import pytest

from nemo_aligner.rewards.saved_state import SavedState

# Each defines a function f whose result changes with every call.
PROGRAMS = {
    "global": "n = 0\ndef f():\n    global n\n    n += 1\n    return n",
    "new global": "def f():\n    globals()[f'x{len(globals())}'] = 1\n    return len(globals())",
    "nested containers": "s = {'a': ([], set())}\ndef f():\n    a, b = s['a']\n    a.append(1); b.add(len(a))\n"
    "    return len(a), len(b)",
    "counter": "c = collections.Counter()\ndef f():\n    c['a'] += 1\n    return c['a']",
    "window": "w = collections.deque([1], maxlen=2)\ndef f():\n    w.append(sum(w))\n    return sum(w)",
    "closure": "def make(n=0):\n    def f():\n        nonlocal n\n        n += 1\n        return n\n"
    "    return f\nf = make()",
    "default argument": "def f(seen=[]):\n    seen.append(1)\n    return len(seen)",
    "function attribute": "def f():\n    f.n = getattr(f, 'n', 0) + 1\n    return f.n",
    "instance": "class F:\n    n = 0\n    def __call__(self):\n        self.n += 1\n        return self.n\nf = F()",
    "slots": "@dataclasses.dataclass(slots=True)\nclass F:\n    n: int = 0\n    def step(self):\n        self.n += 1\n"
    "        return self.n\nf = F().step",
    "class attribute": "class F:\n    n = 0\ndef f():\n    F.n += 1\n    return F.n",
    "namespace": "s = types.SimpleNamespace(n=0)\ndef f():\n    s.n += 1\n    return s.n",
    "partial": "def g(seen):\n    seen.append(1)\n    return len(seen)\nf = functools.partial(g, seen=[])",
    "seeded generator": "r = random.Random(1)\ndef f():\n    return r.random()",
    "imported module": "import tally\ndef f():\n    tally.n += 1\n    return tally.n",
    "decorator of a library": "@functools.singledispatch\n"
    "def g(x, seen=[]):\n    seen.append(1)\n    return len(seen)\nf = functools.partial(g, 1)",
}


@pytest.fixture
def imported(tmp_path, monkeypatch):
    def module(name, code):
        (file := tmp_path / f"{name}.py").write_text(
            f"import collections, dataclasses, functools, random, types\n{code}"
        )
        spec = importlib.util.spec_from_file_location(name, file)
        monkeypatch.setitem(sys.modules, name, importlib.util.module_from_spec(spec))
        spec.loader.exec_module(sys.modules[name])
        return sys.modules[name]

    def function(code):
        module("tally", "n = 0")
        return module("mine", code).f

    return function


@pytest.mark.parametrize("name", PROGRAMS)
def test_restored_calls_leave_no_trace(imported, name):
    undisturbed = imported(PROGRAMS[name])
    expected = [undisturbed(), undisturbed(), undisturbed()]
    assert len(set(expected)) == 3
    function = imported(PROGRAMS[name])
    first, state = function(), SavedState(function)
    for _ in range(2):
        function(), function()
        state.restore()
    assert [first, function(), function()] == expected


def test_the_objects_of_libraries_are_left_alone(imported):
    function = imported("import queue\nq = queue.Queue()\ndef f():\n    q.put(1)\n    return q.qsize()")
    state = SavedState(function)
    function()
    state.restore()
    assert function() == 2
