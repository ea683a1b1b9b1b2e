"""Whether the model got worse: one verdict for the summary, the report, the warning and the exit code."""

import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from benchmarks.learning.false_alarms import REWARDS, simulate
from nemo_aligner.monitoring.report.earlier_scores import set_scores_aside
from nemo_aligner.monitoring.report.paired_test import scores_lower
from nemo_aligner.monitoring.report.result import Verdict, prefers_best, verdict_of
from nemo_aligner.monitoring.report.validations import Validation
from tests.support.commands import cli, start_command  # noqa: F401
from tests.support.files import write
from tests.support.rollout_logs import write_rollouts


def table_of(num_right: int, num_prompts: int) -> pd.DataFrame:
    return pd.DataFrame({"prompt": range(num_prompts), "reward": np.arange(num_prompts) < num_right}, dtype=float)


def log_validations(run: Path, num_prompts: int, right: list[int], first_step: int = 0) -> None:
    lines = [
        {"step": step, "prompt_index": prompt, "prompt": str(prompt), "reward": float(prompt < count)}
        for step, count in enumerate(right, first_step)
        for prompt in range(num_prompts)
    ]
    write_rollouts(run, "val", lines)


# The prompts, how many are right at each validation, the step that is handed over, and what is said of it.
CASES = [
    (2, [2, 0], 1, "not measurably better"),
    (2, [0, 2], 1, "not measurably better"),
    (5, [5, 0], 1, "not measurably better"),  # the sign test gives 1/32
    (6, [6, 0], 1, "worse"),  # 1/64
    (20, [14, 11, 8], 2, "worse"),
    (20, [14, 15, 8], 1, "not measurably better"),
    (100, [50, 51], 1, "not measurably better"),
    (100, [50, 90], 1, "better"),
    (100, [50, 90, 20], 1, "better"),
    (100, [50, 30, 5], 1, "worse"),
]


@pytest.mark.parametrize(("num_prompts", "right", "step", "finding"), CASES)
def test_the_verdict_is_about_the_model_that_is_handed_over(num_prompts, right, step, finding):
    validations = [Validation(place, table_of(count, num_prompts), 1.0) for place, count in enumerate(right)]
    assert prefers_best(validations) == (step < len(right) - 1)
    verdict = Verdict.of(validations, step if prefers_best(validations) else None)
    assert verdict.is_worse == (finding == "worse") and f" is {finding} than the start" in verdict.in_words()
    is_selected = step < len(right) - 1 and right[step] > right[0]
    assert any("its gain was selected on these prompts" in line for line in verdict.lines()) == is_selected


@pytest.mark.parametrize(("num_prompts", "right", "step", "finding"), CASES[:5])
def test_the_report_says_the_same(cli, num_prompts, right, step, finding):  # noqa: F811
    log_validations(Path("run"), num_prompts, right)
    sentence = f"the trained model is {finding} than the start"
    assert sentence in cli("report run") and sentence in Path("run/report.html").read_text()


def test_repeats_of_a_prompt_count_as_one():
    before, after = (table_of(count, 30).assign(problem=np.arange(30) // 10) for count in (30, 0))
    assert not scores_lower(after, before) and scores_lower(after.drop(columns="problem"), table_of(30, 30))


@pytest.mark.parametrize(
    ("earlier", "later", "is_worse"),
    [([15, 3], [3, 4], True), ([15, 3], [3, 15], False), ([3, 15], [15, 3], True), ([3, 15], [15, 14], False)],
)
def test_an_edit_to_the_reward_does_not_clear_a_worse_model(tmp_path, earlier, later, is_worse):
    log_validations(tmp_path, 20, earlier)
    set_scores_aside(tmp_path, 1, resumed_from=tmp_path)
    log_validations(tmp_path, 20, later, first_step=1)
    verdict = verdict_of(tmp_path)
    assert verdict.is_worse == is_worse == any(" is worse than " in line for line in verdict.lines())


def test_a_model_that_was_never_compared_with_the_start_says_so(cli):  # noqa: F811
    log_validations(Path("run"), 20, [3], first_step=1)
    assert "no validation compares the trained model with the start" in cli("report run")


@pytest.mark.slow
@pytest.mark.parametrize("rewards", REWARDS)
def test_an_unchanged_model_rarely_gets_an_alarm(rewards):
    """`benchmarks.learning.false_alarms` has enough runs for the limits of 2.5 and 10 %; these add three errors."""
    rng = np.random.default_rng(0)
    withheld, warned = np.mean([simulate(rng, REWARDS[rewards], 100) for _ in range(100)], axis=0).max(axis=0)
    assert withheld < 0.07 and warned < 0.19


@pytest.mark.slow
def test_train_withholds_a_worse_model_and_its_advice_exports_it(cli, tiny_nemo):  # noqa: F811
    code = "def f(responses, step, held):\n    return [float(at == 0 or row < 100) for at, row in zip(step, held)]\n"
    Path("falling.py").write_text(code)
    write("p.jsonl", [{"text": f"fox {row}", "held": row} for row in range(2)])
    write("v.jsonl", [{"text": f"dog {row}", "held": 100 + row} for row in range(8)])
    flags = "--prompts p.jsonl --validation v.jsonl --reward falling.py:f --max-length 6 --train-on-truncated -n 2"
    process = start_command("train", tiny_nemo, *flags.split(), "--max-steps", 1, "--output", "out.nemo")
    said = "".join(process.communicate())
    assert process.returncode == 1 and said.count("is worse than the start: reward -1.000") == 2, said
    assert not Path("out.nemo").exists()
    advised = shlex.split(said.partition("To export this model anyway: ")[2].splitlines()[0])
    cli(*advised[1:])
    assert Path("runs/rs_model/config.json").exists()
