"""The references of the control tasks are right, and so is the summary of their results. The runs take hours."""

import hashlib

import pandas as pd

from benchmarks.learning import controls
from benchmarks.learning.control_tasks import write_tasks
from nemo_aligner.rewards.graders.constraints import Constraints
from nemo_aligner.rewards.graders.maths import MathAnswer


def test_the_references_are_right(tmp_path):
    write_tasks(tmp_path)
    problems = pd.read_json(tmp_path / "word_problems/reference.jsonl", lines=True, dtype={"answer": str})
    assert set(MathAnswer()(problems.text, problems.response, problems.answer)) == {1.0}
    instructions = pd.read_json(tmp_path / "instructions/reference.jsonl", lines=True)
    assert set(Constraints()(instructions.response, instructions.constraints)) == {1.0}


def test_the_word_problems_are_those_behind_the_recorded_results(tmp_path):
    write_tasks(tmp_path)
    for name, checksum in (("train", "666e0e9be5905b51"), ("heldout", "0f94a2f7df938ee9")):
        content = (tmp_path / f"word_problems/{name}.jsonl").read_bytes()
        assert hashlib.sha256(content).hexdigest().startswith(checksum)


def test_results_are_means_over_the_seeds_with_their_errors():
    methods = [controls.START, *controls.METHODS]
    columns = ["task", "method", "seed", "pass@1", "pass@8", "trained_on", "sampled_tokens"]
    rows = [
        [task, method, seed, 0.2 * number + 0.1 * seed, 0.9, 160, 2000.0]
        for task in controls.TASKS
        for number, method in enumerate(methods)
        for seed in ([0] if number == 0 else [1, 2, 3])
    ]
    lines = controls.summary(pd.DataFrame(rows, columns=columns)).splitlines()
    assert lines[2] == "| word problems | before training | 0% | 90% | 160 | 2,000 |"
    assert lines[3] == "| word problems | rejection sampling | 40% ± 6% | 90% ± 0% | 160 | 2,000 |"
    assert len(lines) == 2 + 2 * 5
