"""A finished run refuses another reward or other prompts, and one with steps left continues with them."""

import re
from pathlib import Path

import pytest

from nemo_aligner.monitoring.report.best_step import best_checkpoint
from tests.support.commands import in_a_process, invoke  # noqa: F401
from tests.support.files import read


@pytest.mark.slow
def test_a_finished_run_refuses_a_corrected_grader_and_edited_files(invoke, tiny_nemo):  # noqa: F811
    flags = "--prompts prompts.jsonl --reward exact_match --reward mine.py:length --run run --batch-size 2 -n 2"
    flags += " --min-reward none"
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


@pytest.mark.slow
@pytest.mark.parametrize("change", ["code", "option"])
def test_scores_of_two_rewards_are_never_compared(invoke, tiny_nemo, change):  # noqa: F811
    Path("shifted.py").write_text(
        code := "def score(responses, shift=100):\n    return [shift + len(x) for x in responses]\n"
    )
    flags = "--prompts prompts.jsonl --reward shifted.py:score --run run --batch-size 2 -n 2 --max-length 4"
    command = "train", tiny_nemo, *flags.split(), "--train-on-truncated", "trainer.rs.save_interval=1"
    command += ("trainer.rs.val_check_interval=1",)
    in_a_process(*command, "--max-steps", 2)
    Path("shifted.py").write_text(code.replace("100", "0") if change == "code" else code)
    printed = in_a_process(*command, *["--kwargs", "{shift: 0}"] * (change == "option"), "--max-steps", 3)
    lines = read("run/rollouts/val_rank0.jsonl")
    assert {line["step"] for line in lines} == {2, 3} and max(line["reward"] for line in lines) < 100
    assert "steps 2 and 3" in printed and "become worse" not in printed
    assert float(re.search(r"rewards=([\d.]+\d)", best_checkpoint(Path("run")).name)[1]) < 100
    assert {line["step"] for line in read("run/earlier_scores/step_2/val_rank0.jsonl")} == {0, 1, 2}
    assert len([*Path("run/earlier_scores/step_2").glob("*step=*")]) == 1
