"""A resumed run warns if its earlier validation scores came from another reward."""

from pathlib import Path

import pytest

from nemo_aligner.stored_files import read_record, write_record
from tests.support.commands import in_a_process, invoke  # noqa: F401


@pytest.mark.slow
def test_a_run_warns_of_a_corrected_grader_or_edited_reward_code(invoke, tiny_nemo):  # noqa: F811
    def changes():
        printed = in_a_process("train", str(tiny_nemo), *flags.split()).splitlines()
        return [line.split()[4] for line in printed if "has changed, by an edit or an upgrade" in line]

    flags = "--prompts prompts.jsonl --reward exact_match --reward mine.py:length --run run --max-steps 1"
    flags += " --batch-size 2 -n 2 --max-length 4 --train-on-truncated"
    assert changes() == changes() == []
    file = Path("run/.megatron-rs/inputs.json")
    record = read_record(file)
    write_record(file, record | {"the code of exact_match": "<texts.ExactMatch version 1>"})
    assert changes() == ["exact_match"]
    del record["the code of exact_match"]  # as 0.11.0 wrote the record
    write_record(file, record)
    Path("mine.py").write_text("def length(responses):\n    return [len(text) / 2 for text in responses]\n")
    assert changes() == ["exact_match", "mine.py:length"]
