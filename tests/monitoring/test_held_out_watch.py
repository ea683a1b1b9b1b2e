"""Which step of a run is its best, whether it gets worse, and when it may end, all by its held-out prompts."""

import json
import math

import pandas as pd
import pytest

from nemo_aligner.monitoring.held_out_watch import HeldOutWatch
from nemo_aligner.monitoring.report.best_step import best_checkpoint, best_in_words, difference, unkept_best_in_words
from nemo_aligner.monitoring.report.validations import Validation
from nemo_aligner.monitoring.rollout_log import RolloutLog
from tests.support.fake_trainer import make_trainer


def rollouts(*rewards: float) -> pd.DataFrame:
    """One for each prompt."""
    return pd.DataFrame({"prompt": range(len(rewards)), "reward": rewards})


def watch_of(*means: float, **settings) -> HeldOutWatch:
    watch = HeldOutWatch(**settings)
    for step, mean in enumerate(means):
        watch.look(Validation(step, rollouts(mean, mean), finished=1.0), num_passes=0.5, lr=1e-5)
    return watch


def test_prompts_are_compared_with_themselves():
    # changes of -0.5, 0 and -0.1: mean -0.2, standard deviation sqrt(0.07), divided by sqrt(3)
    change, error = difference(rollouts(1.0, 0.0, 0.5, math.nan), rollouts(0.5, 0.0, 0.4, 1.0))
    assert change == pytest.approx(-0.2) and error == pytest.approx(math.sqrt(0.07 / 3))


def test_the_best_step_is_told_with_its_difference_to_the_last(tmp_path):
    measured = {0: (1.0, 1.0, 1.0), 4: (1.0, 0.0, 0.5), 8: (0.5, 0.0, 0.4)}
    heldout = pd.concat(rollouts(*rewards).assign(step=step) for step, rewards in measured.items())
    first, second = best_in_words(tmp_path, heldout)
    assert first == "best       step 4, reward 0.500; the last step differs by -0.200 ± 0.153"
    assert "step 4 is no better than the start" in second
    assert best_in_words(tmp_path, heldout, num_sft_steps=4)[0].startswith("best       SFT step 4,")
    assert "step 4 was selected" in best_in_words(tmp_path, heldout[heldout.step > 0])[1]
    tied = pd.concat(
        [rollouts(0.0, 0.0, 0.0).assign(step=0), *(heldout[heldout.step == 4].assign(step=n) for n in (4, 8))]
    )
    assert best_in_words(tmp_path, tied) == ["best       step 4 and the last step tie, with a reward of 0.500"]
    for data in (pd.DataFrame(), heldout[heldout.step < 8]):
        assert best_in_words(tmp_path, data) == []
    (tmp_path / "checkpoints/gpt-step=8-val_global_rewards=0.300").mkdir(parents=True)
    (tmp_path / "checkpoints/gpt-step=8-val_global_rewards=0.300/metadata.json").touch()
    assert best_in_words(tmp_path, heldout) == ["best       step 8, the last, but it is below the start"]  # it was kept
    (line,) = unkept_best_in_words(tmp_path, heldout)
    assert line.startswith("not kept   step 4 had the highest reward, 0.500")
    assert unkept_best_in_words(tmp_path, tied) == []


def test_the_best_checkpoint_is_that_of_the_metric_that_the_run_ranks_by(tmp_path):
    for name in ("step=2-val_loss=1.5", "step=4-val_loss=-0.25", "step=6-val_loss=0.5", "step=8-val_loss=-3-last"):
        (tmp_path / "checkpoints" / name).mkdir(parents=True)
        (tmp_path / "checkpoints" / name / "metadata.json").touch()
    assert best_checkpoint(tmp_path) is None
    for mode, step in (("min", 4), ("max", 2)):
        ranking = f"{{monitor: val_loss, mode: {mode}}}"
        (tmp_path / "hparams.yaml").write_text(f"exp_manager: {{checkpoint_callback_params: {ranking}}}")
        assert best_checkpoint(tmp_path).name.startswith(f"step={step}-")


@pytest.mark.parametrize(
    ("last", "num_passes", "cause"),
    [
        ({"finished": 0.5, "entropy": 0.1}, 5, "0% of the responses were truncated then, 50% are now"),
        ({"finished": 1.0, "entropy": 0.1}, 5, "its entropy has fallen from 1.00 to 0.10"),
        ({"finished": 1.0, "entropy": 0.9}, 5, "too few prompts, as it has been trained 5 times on each"),
        ({"finished": 1.0, "entropy": 0.9}, 1, "a learning rate that is too high (model.optim.lr=1e-05)"),
        ({"finished": 1.0}, 1, "a learning rate that is too high (model.optim.lr=1e-05)"),
    ],
)
def test_a_run_that_gets_worse_says_so_once_with_the_likely_cause(last, num_passes, cause):
    watch = HeldOutWatch()
    good, worse = rollouts(*(1.0, 0.9, 0.8, 0.9) * 4), rollouts(*(0.5, 0.5, 0.3, 0.4) * 4)
    watch.look(Validation(2, good, finished=1.0, entropy=1.0), 0.5, 1e-5)
    alike = rollouts(*(0.9, 1.0, 0.7, 0.9) * 4)  # -0.025 ± 0.021
    assert watch.look(Validation(4, alike, finished=1.0, entropy=1.0), 0.5, 1e-5) is None
    line, again = (watch.look(Validation(step, worse, **last), num_passes, 1e-5) for step in (6, 8))
    assert again is None
    assert line.startswith(
        "the model has become worse since step 2: reward -0.475 ± 0.011 for the same validation prompts"
    )
    assert cause in line
    watch.look(Validation(10, rollouts(*[1.0] * 16), finished=1.0), num_passes, 1e-5)
    assert "worse since step 10" in watch.look(Validation(12, worse, finished=1.0), num_passes, 1e-5)


def test_a_run_may_end_once_it_is_good_enough_or_no_longer_gets_better():
    assert watch_of().reason_to_stop() is None and watch_of(0.1, 0.9).reason_to_stop() is None
    assert "stop_at_reward=0.8" in watch_of(0.1, 0.8, stop_at_reward=0.8).reason_to_stop()
    assert watch_of(0.1, 0.7, stop_at_reward=0.8).reason_to_stop() is None
    assert watch_of(0.1, 0.5, 0.4, patience=2).reason_to_stop() is None
    assert "since step 1 was better" in watch_of(0.1, 0.5, 0.4, 0.5, patience=2).reason_to_stop()
    assert watch_of(0.1, 0.5, 0.4, 0.6, patience=2).reason_to_stop() is None
    assert "since step 1" in watch_of(math.nan, 0.5, math.nan, math.nan, patience=2).reason_to_stop()


@pytest.mark.usefixtures("one_process")
def test_a_run_that_has_ended_early_leaves_its_model_and_does_not_go_on(tmp_path):
    """All its responses get the same reward, so no validation is better than the first."""

    def start(state=None, **settings):
        intervals = {"val_check_interval": 1, "save_interval": 1, "val_at_start": True}
        trainer = make_trainer(prompts=((1,), (2,)), max_epochs=5, rollout_dir=tmp_path, **intervals, **settings)
        if state is not None:
            trainer.load_state_dict(state)
        trainer.fit()
        return trainer, [(int(candidates["step"]), is_end) for candidates, is_end in trainer.ckpt_callback.saved]

    first, saved = start(patience=2)
    assert saved == [(1, False), (2, True)]
    again, saved = start(first.state_dict(), patience=2)
    assert again.step == again.max_steps == 2 and saved == []
    _, saved = start(first.state_dict(), patience=4)
    assert saved == [(3, False), (4, True)]


def test_a_log_is_read_as_it_was_written(tmp_path):
    rows = [(0, 3, None, True), (2, 3, 1, False)]
    lines = [dict(zip(("step", "prompt_index", "reward", "finished"), row, strict=True)) for row in rows]
    (tmp_path / "val_rank0.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    table = RolloutLog(tmp_path, None).read("val")
    assert table.drop(columns=["reward", "problem"]).values.tolist() == [[0, 3, True], [2, 3, False]]
    assert math.isnan(table.reward[0]) and table.reward[1] == 1.0
    assert RolloutLog(None, None).read("val").empty
