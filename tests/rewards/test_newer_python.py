"""Rewards and tools that work in a script work here, with the syntax and the defaults of Python 3.12 to 3.15."""

import subprocess
import sys
from pathlib import Path

import pytest

from nemo_aligner.environments.pool import with_tools
from nemo_aligner.rewards.functions.process import start_reward_function
from tests.support.episodes import score

# Each is the minor version of Python that it needs, and a program whose `reward` gives 2 to "ok".
PROGRAMS = {
    "type alias": (12, "type Tree = str | list[Tree]\ndef size(x: Tree):\n return len(x)"),
    "generic function": (12, "def size[T: str](x: T) -> int:\n return len(x)"),
    "generic alias and class": (
        12,
        "type Pair[T] = tuple[T, T]\nclass Box[T]:\n def size(self, x: Pair[T]): return len(x)\nsize = Box().size",
    ),
    "default of a type parameter": (13, "def size[T = str](x: T):\n return len(x)"),
    "annotation for type checkers": (14, "if False:\n from nowhere import Text\ndef size(x: Text):\n return len(x)"),
    "dataclass that refers to a later class": (
        14,
        "import dataclasses\n@dataclasses.dataclass\nclass A:\n b: B | None = None\nclass B: pass\n"
        "def size(x):\n return A().b or len(x)",
    ),
    "alias and bound for type checkers": (
        14,
        "type Size = int | Missing\ndef size[T: Missing](x: T) -> Size:\n return len(x)",
    ),
    "lazy import that is not installed": (15, "lazy import nowhere\ndef size(x):\n return len(x) or nowhere.size"),
    "template string": (14, "TEXT = t'{1}{2}'\ndef size(x):\n return len(TEXT.values)"),
    "lazy import": (
        15,
        "lazy import json\nlazy from math import floor\ndef size(x):\n return floor(json.loads('2.5'))",
    ),
    "frozendict": (15, "SIZES = frozendict(ok=2)\ndef size(x):\n return SIZES[x]"),
    "sentinel": (15, "NONE = sentinel('NONE')\ndef size(x, y=NONE):\n return len(x) * (y is NONE)"),
    "unpacking in a comprehension": (15, "def size(x):\n return len([*part for part in [x]])"),
    "process with a time limit": (
        12,
        "import multiprocessing, os\nIMPORTER = os.getpid()\n"
        "def check(result):\n result.value = 2 * (IMPORTER != os.getpid())\n"
        "def size(x):\n result = multiprocessing.Value('i', 0, lock=False)\n"
        " process = multiprocessing.Process(target=check, args=(result,))\n"
        " process.start()\n process.join()\n return result.value",
    ),
}
REWARD = "\ndef reward(responses):\n return [size(each) for each in responses]\n"
PICKLING = """
TOKEN = "made-up-token"
if __name__ == "__main__":
    from nemo_aligner.environments.pickling import pickled_together
    open("reward.pickle", "wb").write(pickled_together([reward])[0])
"""
pytestmark = pytest.mark.usefixtures("workers_in_new_interpreters")


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_reward_from_a_file_and_from_a_script(name):
    minor, program = PROGRAMS[name]
    if sys.version_info < (3, minor):
        pytest.skip(f"needs Python 3.{minor}")
    Path("script.py").write_text(program + REWARD + PICKLING)
    subprocess.run([sys.executable, "script.py"], check=True)
    assert b"made-up-token" not in Path("reward.pickle").read_bytes()
    for target in ("script.py:reward", "reward.pickle:reward"):
        function = start_reward_function(target)
        try:
            assert score(function, [None]).rewards.tolist() == [2]
        finally:
            function.close()


@pytest.mark.skipif(sys.version_info < (3, 14), reason="earlier versions evaluate annotations at once")
def test_a_tool_needs_only_the_types_of_its_parameters():
    Path("tools.py").write_text('type Count = int\ndef add(number: Count) -> Unknown:\n """Add."""\n')
    pool = with_tools(None, "tools.py:add")
    try:
        assert "integer" in str(pool.tools[0]["function"]["parameters"])
    finally:
        pool.close()
