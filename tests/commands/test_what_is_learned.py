"""With default flags, `train` imitates no failure, drops no unranked row, and fails if it has nothing to learn."""

from pathlib import Path

import pytest

from tests.support.commands import in_a_process, invoke, start_command  # noqa: F401
from tests.support.files import read, write

SAMPLED = ("--prompts", "prompts.jsonl", "--max-length", 2, "--run", "run")
QUESTION = [{"role": "user", "content": "1 + 1?"}]
STOPS_IN_STEP_2 = """
import os, pathlib, signal
def f(responses):
    log, job = pathlib.Path("run/rollouts/train_rank0.jsonl"), pathlib.Path("job")
    if job.exists() and log.exists() and log.stat().st_size:
        pid = int(job.read_text())
        job.unlink()
        os.kill(pid, signal.SIGTERM)
    return [0.0] * len(responses)
"""


def trained(key):
    return [row[key] for row in read("run/rollouts/train_rank0.jsonl") if row["trained_on"]]


@pytest.mark.parametrize(
    ("flags", "expected"), [((), {1}), pytest.param(("--min-reward", 0), {0, 1}, marks=pytest.mark.slow)]
)
def test_among_rewards_of_0_and_1_only_1_is_trained_on(invoke, tiny_nemo, flags, expected):  # noqa: F811
    Path("odd.py").write_text("def f(responses, answer):\n    return [float(each % 2) for each in answer]\n")
    steps = "--max-steps", 1, "--train-on-truncated"
    in_a_process("train", tiny_nemo, *SAMPLED, "--reward", "odd.py:f", "-n", 2, *steps, *flags)
    assert set(trained("reward")) == expected


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        (lambda text: {"reward": int(text == "a")}, "aaaa"),
        pytest.param(lambda text: {"label": text == "a"}, "aaaa", marks=pytest.mark.slow),
        (lambda text: {}, "aaaabbbbcccc"),
    ],
    ids=["rewards", "feedback", "nothing"],
)
def test_the_rows_of_a_file_that_are_trained_on(invoke, tiny_nemo, columns, expected):  # noqa: F811
    rows = [{"prompt": f"fox {n}", "completion": text, **columns(text)} for n in range(4) for text in "cba"]
    write("rows.jsonl", [*rows, *({**row, "prompt": "dog"} for row in rows[:1] if expected == "aaaa")])
    in_a_process("train", tiny_nemo, "--rollouts", "rows.jsonl", "--run", "run")
    assert "".join(sorted(trained("response"))) == expected


@pytest.mark.parametrize(
    "row", [{"question": "1 + 1?", "response": "3"}, {"messages": [*QUESTION, {"role": "assistant", "content": "3"}]}]
)
def test_a_false_label_of_unclear_meaning_is_an_error(invoke, tiny_nemo, row):  # noqa: F811
    write("rows.jsonl", [{**row, "label": False}])
    result = invoke("train", tiny_nemo, "--rollouts", "rows.jsonl", "--dry-run")
    assert result.exit_code == 2 and "--columns '{reward: label}'" in result.output


def test_a_run_with_nothing_to_train_on_stops_early_and_exports_nothing(invoke, tiny_nemo):  # noqa: F811
    process = start_command("train", tiny_nemo, *SAMPLED, "--reward", "math", "--batch-size", 2, "--output", "out")
    assert "error: 5 steps trained on nothing, so there is no model: " in "".join(process.communicate())
    assert process.returncode == 1 and not Path("out").exists() and not list(Path("run").rglob("*.nemo"))


def test_validation_prompts_are_not_trained_on(invoke, tiny_nemo):  # noqa: F811
    rows = [{"prompt": f"fox {n}", "completion": "a"} for n in range(6)]
    write("rows.jsonl", rows)
    write("measured.jsonl", [{**rows[1], "completion": "b"}, rows[4]])
    flags = "--rollouts rows.jsonl --validation measured.jsonl --run run --batch-size 2"
    assert "2 prompts that duplicate a validation prompt" in in_a_process("train", tiny_nemo, *flags.split())
    assert sorted(trained("prompt")) == ["fox 0", "fox 2", "fox 3", "fox 5"]


@pytest.mark.slow
def test_idle_steps_count_across_launches(invoke, tiny_nemo):  # noqa: F811
    Path("never.py").write_text(STOPS_IN_STEP_2)
    command = "train", tiny_nemo, *SAMPLED, "--reward", "never.py:f", "--batch-size", 2, "--output", "out"
    stopped = start_command(*command)
    Path("job").write_text(str(stopped.pid))
    assert "step 1/" in "".join(stopped.communicate()) and stopped.returncode == 143
    resumed = start_command(*command)
    assert "error: 5 steps trained on nothing" in "".join(resumed.communicate())
    assert resumed.returncode == 1 and not Path("out").exists()


@pytest.mark.slow
def test_feedback_keeps_all_good_rows_and_a_label_of_0_needs_a_meaning(invoke, tiny_nemo):  # noqa: F811
    rows = [{"prompt": f"fox {n}", "completion": text, "label": text != "c"} for n in range(2) for text in "cba"]
    write("numbers.jsonl", [{**row, "label": int(row["label"])} for row in rows])
    assert "{reward: label}" in invoke("train", tiny_nemo, "--rollouts", "numbers.jsonl").output
    write("rows.jsonl", rows)
    in_a_process("train", tiny_nemo, "--rollouts", "rows.jsonl", "--run", "run")
    assert sorted(trained("response")) == [*"aabb"]


@pytest.mark.slow
def test_a_comment_does_not_change_the_reward_of_a_finished_run(invoke, tiny_nemo):  # noqa: F811
    command = "train", tiny_nemo, *SAMPLED, "--reward", "mine.py:length", "--max-steps", 1, "--train-on-truncated"
    in_a_process(*command)
    Path("mine.py").write_text("# A comment.\n" + Path("mine.py").read_text())
    assert "has changed" not in in_a_process(*command)
