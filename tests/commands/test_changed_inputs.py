"""A finished run refuses another reward or other prompts, and one with steps left continues with them."""

from pathlib import Path

import pytest

from tests.support.commands import in_a_process, invoke  # noqa: F401


@pytest.mark.slow
def test_a_finished_run_refuses_a_corrected_grader_and_edited_files(invoke, tiny_nemo):  # noqa: F811
    flags = "--prompts prompts.jsonl --reward exact_match --reward mine.py:length --run run --batch-size 2 -n 2"
    command = "train", tiny_nemo, *flags.split(), "--max-length", 4, "--train-on-truncated", "--max-steps"
    in_a_process(*command, 1)
    for name, old, new, subject in (
        ("run/.megatron-rs/inputs.json", "ExactMatch version ", "ExactMatch version 0", "the code of exact_match"),
        ("prompts.jsonl", "fox", "dog", "the file prompts.jsonl"),
        ("mine.py", "len(r)", "1 + len(r)", "the code of mine.py:length"),
    ):
        original = Path(name).read_text()
        Path(name).write_text(original.replace(old, new))
        result = invoke(*command, 1)
        assert result.exit_code == 2 and f"{subject} has changed, " in result.output
        assert "but run holds a finished run" in result.output
        Path(name).write_text(original)
    assert "nothing is left to train" in invoke(*command, 1).output
    Path("mine.py").write_text(original.replace(old, new))
    assert "has changed, by an edit or an upgrade" in in_a_process(*command, 2)
