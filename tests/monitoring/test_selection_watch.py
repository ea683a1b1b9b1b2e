"""What a run says when it trains on nothing, or on wrong answers."""

from types import SimpleNamespace

import pandas as pd
import pytest

from nemo_aligner.common.flag_names import naming_flags
from nemo_aligner.common.log import log
from nemo_aligner.monitoring.selection_watch import SelectionWatch
from nemo_aligner.sampling.settings import SelectionSettings
from tests.support.fake_trainer import EOS, make_trainer

pytestmark = pytest.mark.usefixtures("one_process")

REMEDIES = ("--max-length", "--min-reward", "--sft-epochs", "raise -n", "details", "seq_length", "model.rs.selection")
THRESHOLD = {"accept": {"at_least": 1.0}}


def warnings_of(log_lines, *answers, **options) -> list[str]:
    with naming_flags({}):
        make_trainer(answers=dict.fromkeys(range(4), answers), **options).fit()
    return log_lines


@pytest.mark.parametrize(
    "answer, options, cause, remedies",
    [
        ([1, 7], {"rs": THRESHOLD}, "truncated 4 of 4 correct responses", ["--max-length"]),
        ([0, 7], {"rs": THRESHOLD}, "truncated 4 of 4 responses", ["--max-length"]),
        ([5, 7], {}, "truncated 4 of 4 responses", ["--max-length"]),
        ([99, EOS], {}, "4 of 4 responses have no reward", ["details"]),
        ([0, EOS], {"rs": THRESHOLD}, "no response was correct", ["raise -n"]),
        ([3, EOS], {"rs": {"accept": {"at_least": 4.0}}}, "the highest reward was 3, below", ["--min-reward"]),
        ([5, EOS], {"replaced": range(4)}, "prompts are too long", ["--max-length", "seq_length"]),
        ([1, EOS], {"rs": {**THRESHOLD, "selection": {"skip_always_solved": True}}}, "only correct", REMEDIES[-1:]),
    ],
)
def test_the_cause_is_named_once_with_only_its_remedy(log_lines, answer, options, cause, remedies):
    (line,) = warnings_of(log_lines, answer, **options)
    assert line.startswith("step 1 trained on nothing") and cause in line
    assert [each for each in REMEDIES if each in line] == list(remedies)


@pytest.mark.parametrize("answer, options", [([1, 7], {}), ([0, EOS], {}), ([1, EOS], {"replaced": range(4)})])
def test_a_script_is_advised_settings_and_no_flags(log_lines, answer, options):
    make_trainer(answers=dict.fromkeys(range(4), (answer,)), rs=THRESHOLD, **options).fit()
    assert "model.rs." in log_lines[0] and " -" not in log_lines[0]


def watch_of(has_tools=False) -> SelectionWatch:
    return SelectionWatch(None, SelectionSettings(), has_tools, num_sft_steps=0, score_references=lambda _: None)


@pytest.mark.parametrize(("best", "lowest"), [(1, 0), (5, 2)])
def test_training_on_failures_is_said_once(log_lines, best, lowest):
    answers = {0: ([lowest, EOS],), **dict.fromkeys((1, 2, 3), ([best, EOS],))}
    make_trainer(answers=answers, g=4, max_epochs=2).fit()
    (line,) = log_lines
    assert line.startswith("1 of the 4 responses") and f"lowest reward, {lowest};" in line


@pytest.mark.parametrize("rs", [THRESHOLD, {"selection": {"skip_failed": True}}])
def test_a_run_that_skips_failures_gets_no_such_warning(log_lines, rs):
    make_trainer(answers={0: ([1, EOS],), **dict.fromkeys((1, 2, 3), ([0, EOS],))}, g=4, gbs=4, rs=rs).fit()
    assert log_lines == []


def test_a_failed_environment_is_not_taken_for_the_length_limit():
    columns = {"kept": 1, "fit": 0, "finished": 0, "passes": 0, "stand_in": 0, "open_ended": 0, "reward": None}
    watch = watch_of(has_tools=True)
    watch.look(0, pd.DataFrame([{**columns, "environment_failed": 1}] * 4), [], "model")
    assert watch.cause.startswith("the environment failed in 4 of 4") and "--max-length" not in watch.cause


@pytest.mark.parametrize(("num_valid", "level"), [(1, "WARNING"), (10, "NOTE")])
def test_invalid_answers_get_a_warning_only_if_few_are_valid(caplog, num_valid, level):
    details = [{"schema_valid": True}] * num_valid + [{"schema_valid": False, "schema_error": "no JSON"}] * 10
    rollouts = [SimpleNamespace(details=each, has_reasoning=False) for each in details]
    with caplog.at_level("INFO", log.name):
        watch_of().look(0, pd.DataFrame({"reward": [1], "kept": 1, "fit": 1}), rollouts, "model")
    assert [each.levelname for each in caplog.records if "do not satisfy" in each.message] == [level]


def test_partial_credit_does_not_hide_wrong_answers(log_lines):
    table = pd.DataFrame({"reward": [0, 0.5, 1], "kept": 1, "fit": 1})
    watch_of().look(0, table, [], "model")
    assert log_lines[0].startswith("1 of the 3 responses")
