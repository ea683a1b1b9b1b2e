"""Whether a job's saved responses are continued."""

import pytest

from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.errors import ConfigError
from nemo_aligner.offline.work_folder import JOB, WorkFolder
from nemo_aligner.stored_files import write_record

OF_0_13, TODAY = {}, {"answer marks": None}


def tools(digest: str, target: str = "out_from_python/tools_1_add.pickle:add", max_turns: int = 8) -> dict:
    return {"environment": [f"{target} {digest * 64}", max_turns]}


def begun(folder, settings) -> WorkFolder:
    write_record(folder / JOB, settings)
    (folder / "000000.jsonl").write_text('{"response": {"prompt_index": 0, "number": 0, "response": "a"}}\n')
    return WorkFolder(folder, "reward", "selection")


def test_a_job_of_0_13_continues_with_tools_that_are_pickled_differently(tmp_path, log_lines):
    assert "answer_marks" in RecordForm().identity()  # which tells today's jobs from those of 0.13.0
    begun(tmp_path, OF_0_13 | tools("a")).check(TODAY | tools("b"))
    assert ["changes to its tools cannot be detected" in line for line in log_lines] == [True]


@pytest.mark.parametrize(
    ("stored", "now"),
    [
        (TODAY | tools("a"), tools("b")),
        (OF_0_13 | tools("a"), tools("b", max_turns=2)),
        (OF_0_13 | tools("a"), tools("b", "out_from_python/tools_1_sub.pickle:sub")),
        (OF_0_13 | tools("a", "tools.py:add"), tools("b", "tools.py:add")),
    ],
)
def test_other_changes_to_the_tools_are_rejected(tmp_path, stored, now):
    with pytest.raises(ConfigError, match="a different environment"):
        begun(tmp_path, stored).check(TODAY | now)
