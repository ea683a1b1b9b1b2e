"""What 0.13.0 saved for a function from a script is kept if the function, and the text that it gets, are the same."""

import contextlib
import hashlib
import json
import sys

import cloudpickle
import pytest

from nemo_aligner.api.inputs import Inputs
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.work_folder import JOB, WorkFolder
from nemo_aligner.rewards.find_function import Source, digest_of_files, find_function
from nemo_aligner.rewards.functions.call import load_function
from nemo_aligner.rewards.legacy_pickles import changed_keys
from nemo_aligner.sampling.journal import Journal
from nemo_aligner.stored_files import write_record

PLAIN = "def reward(responses):\n    return [len(each) for each in responses]\n"
WITH_TAG = PLAIN.replace("len(each)", "'</think>' in each")
WITH_DOCSTRING = PLAIN.replace("    return", "    'Ignore <think>.'\n    return")
WITH_IMPORT = "from checks_of_0_13 import check\n" + PLAIN.replace("len(", "check(")
WITH_MODULE = "import checks_of_0_13\n" + PLAIN.replace("len(", "checks_of_0_13.check(")


@pytest.fixture
def pickled(tmp_path, monkeypatch):
    """Return a function that defines `reward` as a script does, and returns its target and its digest in 0.13.0."""
    (tmp_path / "checks_of_0_13.py").write_text("def check(text):\n    return '</think>' in text\n")
    monkeypatch.syspath_prepend(tmp_path)

    def define(program: str) -> tuple[str, str]:
        exec(program, variables := {"__name__": "__main__"})
        digest = hashlib.sha256(cloudpickle.dumps(variables["reward"])).hexdigest()
        with contextlib.closing(Inputs(tmp_path / "out", "output")) as inputs:
            target = inputs.as_names({"reward": variables["reward"]})["reward"]
            inputs.keep()
        return target, digest

    yield define
    sys.modules.pop("checks_of_0_13", None)


@pytest.mark.parametrize(
    ("before", "now", "sees", "is_kept"),
    [
        (PLAIN, PLAIN, "auto", True), (WITH_TAG, WITH_TAG, "auto", True), (WITH_IMPORT, WITH_IMPORT, "auto", True),
        (PLAIN, PLAIN.replace("len(each)", "-len(each)"), "auto", False),
        # 0.13.0 passed the reasoning to the first of these, and not to the second. A resumed job keeps its choice.
        (WITH_DOCSTRING, WITH_DOCSTRING, "auto", False), (WITH_DOCSTRING, WITH_DOCSTRING, "full", True),
        (WITH_MODULE, WITH_MODULE, "auto", False), (WITH_MODULE, WITH_MODULE, "answer", True),
    ],
)  # fmt: skip
def test_scores_are_kept_for_the_same_reward(pickled, tmp_path, before, now, sees, is_kept):
    target, digest = pickled(before)
    with contextlib.closing(Journal(tmp_path / "journal", [("reward", f"{target} {{}} {digest}")])) as journal:
        journal.add_scores([(0, 0, {"reward": 1.0})])
    description = load_function(Source("reward", pickled(now)[0]), {}, sees=sees).description
    assert len(list(Journal(journal.path, [("reward", description)]).read())) == is_kept


def test_a_job_continues_only_with_the_same_tools(pickled, tmp_path):
    def settings(program: str) -> dict:
        source = Source("tools", pickled(program)[0])
        return {"environment": [f"{source.target} {digest_of_files(source, find_function(source))}", 8]}

    write_record(tmp_path / JOB, {"environment": [" ".join(pickled(PLAIN)), 8]})
    line = {"response": {"prompt_index": 0, "number": 0, "response": "a"}}
    (tmp_path / "000000.jsonl").write_text(json.dumps(line) + "\n")
    work = WorkFolder(tmp_path, "reward", "selection")
    work.check(settings(PLAIN))
    with pytest.raises(ConfigError, match="a different environment"):
        work.check(settings(WITH_TAG))


def tools(digest: str, target: str = "out_from_python/tools_1_add.pickle:add", max_turns: int = 8) -> dict:
    return {"environment": [f"{target} {digest}", max_turns]}


IN_0_13, TODAY = "a" * 64, f"{'a' * 64}+{'b' * 16}"


@pytest.mark.parametrize(
    ("saved", "now", "changed"),
    [
        (tools(IN_0_13), tools(TODAY), []),
        (tools(TODAY), tools(TODAY.replace("b", "c")), ["environment"]),  # a module that the tool uses was edited
        (tools(IN_0_13), tools(TODAY, max_turns=2), ["environment"]),
        (tools(IN_0_13), tools(TODAY, "out_from_python/tools_1_sub.pickle:sub"), ["environment"]),
        (tools(IN_0_13, "tools.py:add"), tools("b" * 64, "tools.py:add"), ["environment"]),
    ],
)
def test_other_changes_to_the_tools_are_detected(saved, now, changed):
    assert changed_keys(saved, now) == changed
