"""`trainer.rs.max_minutes`."""

import time
from types import SimpleNamespace

import psutil
import pytest
from nemo.utils.exp_manager import StatelessTimer

from nemo_aligner.distributed.timers import Timer
from tests.support.fake_trainer import make_trainer


@pytest.mark.usefixtures("one_process")
@pytest.mark.parametrize(
    ("minutes", "max_steps", "expected", "is_limited"),
    [(1, -1, 4, True), (0.01, -1, 1, True), (1, 3, 3, False), (float("inf"), -1, 10, False)],
)
def test_a_run_finishes_with_the_last_step_that_fits(monkeypatch, minutes, max_steps, expected, is_limited):
    """A step takes 13 s."""
    trainer = make_trainer(max_epochs=5, max_steps=max_steps, max_minutes=minutes, val_check_interval=100)
    monkeypatch.setattr(time, "monotonic", lambda: 13.0 * trainer.step)
    trainer.fit()
    assert (trainer.step, trainer.max_steps, trainer.is_limited_by_time) == (expected, expected, is_limited)
    ((candidates, is_end),) = trainer.ckpt_callback.saved
    assert is_end and "val_global_rewards" in candidates


@pytest.mark.usefixtures("one_process")
@pytest.mark.parametrize(("seconds_left", "expected"), [(0, (3, True)), (1, (3, False)), (3, (4, False))])
def test_a_run_pauses_instead_of_finishing_within_its_warm_up(monkeypatch, seconds_left, expected):
    """After the first of two SFT steps, which take a second each."""
    trainer = make_trainer(max_epochs=5, max_minutes=1, val_check_interval=100)
    trainer.num_sft_steps, trainer.step = 2, 1
    monkeypatch.setattr(trainer.run_timer, "get_time_elapsed", lambda: 60 - seconds_left)
    trainer._fit_time_budget(1, 1.0)
    _, saves, is_train_end = trainer.what_is_due()
    assert (trainer.max_steps, trainer.is_time_up) == expected and saves == expected[1] and not is_train_end


@pytest.mark.usefixtures("one_process")
@pytest.mark.parametrize("is_per_run, num_steps", [(True, 1), (False, 2)])
def test_the_limit_per_run_includes_the_start_of_the_process(monkeypatch, is_per_run, num_steps):
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: time.time() - 3601)
    trainer = make_trainer(run_timer=Timer("00:01:00:00"))
    trainer.model.trainer = SimpleNamespace(callbacks=[StatelessTimer("00:01:00:00")] * is_per_run)
    trainer.fit()
    assert trainer.step == num_steps and trainer.run_timer.get_time_elapsed() < 3600  # which --max-minutes counts


@pytest.mark.usefixtures("one_process")
@pytest.mark.parametrize(("save_interval", "saves"), [(100, True), (0, False)])
def test_the_end_of_the_warm_up_is_validated_and_saved(save_interval, saves):
    trainer = make_trainer(max_epochs=5, val_check_interval=100, save_interval=save_interval)
    trainer.num_sft_steps = trainer.step = 2
    trainer.run_timer.start_time()
    assert trainer.what_is_due() == (True, saves, False)
