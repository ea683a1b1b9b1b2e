"""What a run says of its gain: greedy scores, the prompts that finished both times, and warnings in the report."""

from pathlib import Path

import pytest

from nemo_aligner.distributed.termination import StopRequested
from nemo_aligner.monitoring.report.finished_prompts import finished_in_words, worse_when_finished
from nemo_aligner.monitoring.report.page import write_page
from nemo_aligner.monitoring.report.result import verdict_of
from nemo_aligner.monitoring.report.run_files import read_rollouts, read_warnings
from nemo_aligner.monitoring.report.scores import changes
from nemo_aligner.run import results
from tests.support.fake_trainer import EOS, FlakyReward, OutOfTimeAfter, make_trainer
from tests.support.rollout_logs import write_rollouts
from tests.support.training_runs import rollouts

VALIDATING = {"val_check_interval": 1, "val_at_start": True, "val_greedy": True, "max_epochs": 2}


def write_validations(run: Path, *outcomes: str) -> None:
    """A text for each validation, with a letter for each prompt: right, wrong or truncated."""
    lines = [
        {"step": step, "prompt_index": prompt, "prompt": str(prompt), "reward": float(x == "r"), "finished": x != "t"}
        for step, letters in enumerate(outcomes)
        for prompt, x in enumerate(letters)
    ]
    write_rollouts(run, "val", lines)


def test_scores_that_end_before_the_last_step_get_a_caution(tmp_path, one_process):
    write_validations(tmp_path, "rw" * 10, "rw" * 10)
    heldout, trainer = read_rollouts(tmp_path, "val"), make_trainer(**VALIDATING)
    trainer.step = last = int(heldout.step.max())
    assert "not measurably better" in " ".join(results._verdict(trainer, heldout, verdict_of(tmp_path)))
    trainer.step += 2
    line, _ = results._verdict(trainer, heldout, verdict_of(tmp_path))
    assert f"these scores end at step {last}" in line and line.endswith(f"step {last + 2}")


def test_a_model_that_only_learned_to_finish_gets_a_warning(tmp_path, one_process, monkeypatch):
    write_validations(tmp_path, "r" * 20 + "t" * 20, "w" * 6 + "r" * 34)
    heldout = read_rollouts(tmp_path, "val")
    # six changes of -1 and fourteen of 0: a standard deviation of 0.470, divided by sqrt(20)
    assert finished_in_words(heldout) == [
        "length     on the 20 prompts that finished both times, the reward went from 1.000 to 0.700 (-0.300 ± 0.105)"
    ]
    page = write_page(tmp_path).read_text()
    parts = ("Before and after training", "20 prompts that finished", "has become worse on", "<h2>Curves")
    assert sorted(parts, key=page.index) == list(parts)
    (tmp_path / "hparams.yaml").write_text("model: {optim: {lr: 1.0e-05}}")
    assert worse_when_finished(tmp_path, heldout)[1].endswith("such as --lr 3e-06")
    trainer = make_trainer()
    monkeypatch.setattr(results, "collapse_of_run", lambda _: [])
    monkeypatch.setattr(results, "reasons_to_continue", lambda *_: ["the reward rose"])
    advice = list(results._advice(None, tmp_path, trainer, {}, heldout, [], is_worse=False))
    assert advice == worse_when_finished(tmp_path, heldout)


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        ("r" * 19 + "t", "w" * 20, None),  # the share of finished responses has hardly changed
        ("r" * 10 + "t" * 10, "w" + "r" * 19, "from 1.000 to 0.900 (-0.100 ± 0.100)"),
        ("rrww", "rrtt", "from 1.000 to 1.000 (+0.000)"),
        ("tttt", "rrww", "no prompt finished both times"),
    ],
)
def test_no_warning_without_a_significant_fall_on_finished_prompts(tmp_path, before, after, said):
    write_validations(tmp_path, before, after)
    heldout = read_rollouts(tmp_path, "val")
    lines = finished_in_words(heldout)
    assert len(lines) == (said is not None) and all(said in line for line in lines)
    assert worse_when_finished(tmp_path, heldout) == []


def test_greedy_scores_stand_beside_the_sampled_ones(tmp_path):
    write_validations(tmp_path, "rwww", "rrww", "rrrw")
    greedy = [{"step": step, "prompt_index": n, "reward": float(n < 2 + step)} for step in (0, 2) for n in range(4)]
    write_rollouts(tmp_path, "greedy", greedy)
    table = changes(read_rollouts(tmp_path, "val"))[1]
    assert table.loc["greedy"].tolist() == ["0.500 ± 0.289", "1.000", "+0.500 ± 0.289"]
    write_rollouts(tmp_path, "greedy", greedy[4:])  # a run that began with an earlier release
    assert changes(read_rollouts(tmp_path, "val"))[1].loc["greedy"].tolist() == ["", "1.000", ""]


@pytest.mark.parametrize(
    ("more", "steps"), [({}, [0, 4]), ({"stop_at_reward": 1}, [0, 1]), ({"val_greedy": False}, [])]
)
def test_only_the_first_and_the_last_validation_are_repeated_greedily(tmp_path, one_process, more, steps):
    make_trainer(rollout_dir=tmp_path / "rollouts", **{**VALIDATING, **more}).fit()
    assert list(read_rollouts(tmp_path, "greedy").get("step", [])) == steps


def stop_at_request(trainer, number: int) -> None:
    if len(trainer.model.requests) == number:
        raise StopRequested("")


def test_a_reward_that_fails_on_greedy_responses_does_not_hold_up_the_model(tmp_path, one_process, log_lines):
    settings = {**VALIDATING, "max_steps": 1, "val_at_start": False, "rollout_dir": tmp_path / "rollouts", "mbs": 2}
    trainer = make_trainer(rm=FlakyReward({2}), **settings)
    trainer.fit()
    assert "greedy scores are missing, because the reward failed on them: the server is away" in log_lines
    assert trainer.ckpt_callback.saved[-1][1] and not list(tmp_path.glob("rollouts/unscored*"))


@pytest.mark.parametrize("is_still_on", [True, False])
def test_an_interrupted_greedy_validation_is_repeated(tmp_path, one_process, is_still_on):
    settings = {**VALIDATING, "max_steps": 1, "val_at_start": False, "rollout_dir": tmp_path / "rollouts", "mbs": 2}
    first = make_trainer(**settings)
    first.rollout_phase.sync = lambda is_done: stop_at_request(first, 3) or is_done
    with pytest.raises(StopRequested, match="unscored_greedy_step1"):
        first.fit()
    second = make_trainer(**{**settings, "val_greedy": is_still_on})
    second.load_state_dict(first.state_dict())
    second.fit()
    assert [len(read_rollouts(tmp_path, split)) for split in ("val", "greedy")] == [1, is_still_on]
    assert second.ckpt_callback.saved[-1][1] and not list(tmp_path.glob("rollouts/unscored*"))


def test_a_stop_while_the_first_responses_are_scored_leaves_the_last_validation_to_be_repeated(tmp_path, one_process):
    settings = {**VALIDATING, "max_steps": 1, "rollout_dir": tmp_path / "rollouts", "mbs": 2}
    first = make_trainer(**settings)

    def sync(is_done):
        if len(first.rollout_phase.rm.batches) == 4:  # after two validations and a step
            raise StopRequested("")
        return is_done

    first.rollout_phase.sync = sync
    with pytest.raises(StopRequested, match="unscored_greedy_step0"):
        first.fit()
    second = make_trainer(**settings)
    second.load_state_dict(first.state_dict())
    second.fit()
    assert [line["step"] for line in rollouts(tmp_path, "greedy")] == [0, 1]
    assert second.ckpt_callback.saved[-1][0]["val_global_rewards"] == 50


def test_the_last_model_never_answers_in_the_first_ones_place(tmp_path, one_process):
    settings = {**VALIDATING, "max_steps": 2, "rollout_dir": tmp_path / "rollouts"}
    first = make_trainer(run_timer=OutOfTimeAfter(1), **settings)
    first.fit()
    second = make_trainer(**settings)
    second.load_state_dict(first.state_dict())
    second.recovery.unscored.made_with["length_params"] = {"max_length": 9}
    second.fit()
    assert [line["step"] for line in rollouts(tmp_path, "greedy")] == [2]
    assert not list(tmp_path.glob("rollouts/unscored*"))


def test_the_report_repeats_the_warning_of_a_worse_model(tmp_path, one_process, log_lines):
    answers = {index: [[50 + index, EOS], [10, EOS]] for index in (4, 5, 6)}
    settings = {"val_check_interval": 1, "val_at_start": True, "max_steps": 1, "rollout_dir": tmp_path / "rollouts"}
    trainer = make_trainer(val_prompts=[(n,) for n in range(1, 8)], num_val=7, answers=answers, **settings)
    trainer.model.default_answers = ([50, EOS], *[[10, EOS]] * 9)
    trainer.fit()
    (warning,) = [line for line in log_lines if "has become worse" in line]
    assert read_warnings(tmp_path) == [(1, warning)]
    assert f"warning at step 1: {warning}" in write_page(tmp_path).read_text()
