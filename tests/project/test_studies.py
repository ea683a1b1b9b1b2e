"""The studies' tasks are what their script makes, and their results are summed up rightly. Runs take hours."""

import runpy
import shutil
from pathlib import Path

import pandas as pd

from nemo_aligner.rewards.graders.constraints import Constraints
from nemo_aligner.rewards.graders.maths import MathAnswer

STUDIES = Path(__file__).parents[2] / "examples/studies"


def test_the_script_makes_the_tasks_and_the_references_are_right(tmp_path):
    script = shutil.copy(STUDIES / "make_tasks.py", tmp_path)
    runpy.run_path(script, run_name="__main__")
    made = sorted(tmp_path.glob("*.jsonl"))
    assert len(made) == 6 and all(path.read_text() == (STUDIES / path.name).read_text() for path in made)
    problems = pd.read_json(tmp_path / "word_problems_reference.jsonl", lines=True, dtype={"answer": str})
    assert set(MathAnswer()(problems.text, problems.response, problems.answer)) == {1.0}
    instructions = pd.read_json(tmp_path / "instructions_reference.jsonl", lines=True)
    assert set(Constraints()(instructions.response, instructions.constraints)) == {1.0}


def test_results_are_means_over_the_seeds_with_their_errors(tmp_path):
    study = runpy.run_path(STUDIES / "study.py")
    study["summarize"].__globals__["FOLDER"] = tmp_path
    methods = [study["START"], *study["METHODS"]]
    columns = ["task", "method", "seed", "pass@1", "pass@8", "trained_on", "sampled_tokens"]
    rows = [
        [task, method, seed, 0.2 * number + 0.1 * seed, 0.9, 160, 2000.0]
        for task in study["TASKS"]
        for number, method in enumerate(methods)
        for seed in ([0] if number == 0 else [1, 2, 3])
    ]
    study["summarize"](pd.DataFrame(rows, columns=columns))
    lines = (tmp_path / "results.md").read_text().splitlines()
    assert lines[2] == "| word problems | before training | 0% | 90% | 160 | 2,000 |"
    assert lines[3] == "| word problems | rejection sampling | 40% ± 6% | 90% ± 0% | 160 | 2,000 |"
    assert len(lines) == 2 + 2 * 5 and (tmp_path / "results.png").stat().st_size > 10_000
