"""The GSM8K benchmark's protocol and statistics, with fake trainers."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.gsm8k import __main__ as benchmark
from benchmarks.gsm8k import summary, task
from benchmarks.gsm8k.budget import GO, READY


def test_the_error_over_problems_does_not_shrink_with_more_seeds():
    assert summary.over_seeds([[10.0, 3.0]]) == (10.0, 3.0)
    assert summary.over_seeds([[6.0, 3.0], [14.0, 3.0]]) == pytest.approx((10.0, 5.0))


def test_truncated_responses_are_wrong():
    assert task.reward(["3 + 1,197 = 1,200.", "1200", "1200 or 7"], ["1,200"] * 3, [True, False, True]) == [1, 0, 0]


def test_settings_are_chosen_on_validation_and_finished_work_is_not_repeated(tmp_path, monkeypatch, capsys):
    trained, tested, started = [], [], []

    def take_turn(run):
        assert [each for each in started if (each / GO).exists() and not (each / "finished").exists()] == [run]
        assert "seed0" in run.name or len(started) % 2 == 0 or "random" in run.name, "a pair starts up together"
        trained.append(run.name)

    def start_module(name, log, model, *arguments):
        if name != "evaluate":
            started.append(run := arguments[0])
            (run / READY).touch()
            return SimpleNamespace(poll=lambda: None, wait=lambda: take_turn(run), kill=lambda: None)
        split, _, *runs = arguments
        tested.extend(run.name for run in runs if split == "test")
        for run in runs:
            is_best = "=16" in run.name and ("=2e-5" in run.name or "=3e-5" in run.name)
            snapshot = {"step": 9, "seconds": 180.0, "greedy": [20.0 if is_best else 10.0, 1.0]}
            Path(run, f"{split}.json").write_text(json.dumps({"startup": 30.0, "snapshots": [snapshot]}))
        return SimpleNamespace(wait=lambda: 0)

    monkeypatch.setattr(benchmark, "start_module", start_module)
    monkeypatch.setattr(task, "write_splits", lambda *_: None)
    monkeypatch.setattr(sys, "argv", ["gsm8k", str(tmp_path)])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    benchmark.main()
    benchmark.main()
    assert len(trained) == 2 * 4 + 2 * 3 + 1 and tested[0] == "untrained" and sorted(tested[1:]) == sorted(trained[8:])
    table = capsys.readouterr().out
    assert "| Rejection sampling | 20.0 ± 1.0 | 3 | 9 | 180 | 30 |" in table and "| GRPO (TRL) | 20.0 ± 1.0 |" in table
    assert (tmp_path / "curve.png").exists()
