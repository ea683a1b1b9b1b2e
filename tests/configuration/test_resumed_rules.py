"""A resumed run scores as it did when it began, unless the user says otherwise."""

from pathlib import Path

import pytest
import torch

from nemo_aligner.configuration.continuing import resume
from tests.support.resolving import request_of

SEES, ADDS = "model.rs.reward.sees", "model.rs.environment.add_reward"
STORED = {"trainer.precision": 32, "model.rs.reward.target": "r.py:f", "model.rs.environment.reward_weight": 1.0}
DECIDED = {"rs_settings": {**STORED, SEES: "answer", ADDS: False}}


@pytest.mark.parametrize(
    ("common", "flags", "expected"),
    [
        ({}, {}, ("auto", None)),
        (DECIDED, {}, ("answer", False)),
        (DECIDED, {"reward_sees": ["full"], "environment_weight": 1.0}, ("full", True)),
    ],
)
def test_rules(tmp_path, monkeypatch, common, flags, expected):
    monkeypatch.chdir(tmp_path)
    (checkpoint := Path("run/checkpoints/step=1-last")).mkdir(parents=True)
    counters = {"step": 1, "consumed_samples": 1, "epoch": 0, "rs_optimization_step": 1}
    torch.save({"rs_trainer": counters, "rs_settings": STORED, **common}, checkpoint / "common.pt")
    (checkpoint / "metadata.json").touch()
    flags = {"prompts": ["p.jsonl"], "reward": ["r.py:f"], "environment": "r.py:Game", **flags}
    request = request_of("model", flags, ["exp_manager.explicit_log_dir=run"], Path("run"))
    resume(request.draft)
    assert (request.draft.values.model.rs.reward.sees, request.draft.values.model.rs.environment.add_reward) == expected


@pytest.mark.parametrize(("saved", "expected"), [("", True), ("automatic: []", None)])
def test_a_weight_in_a_file_is_explicit_unless_a_run_has_saved_it(tmp_path, saved, expected):
    (tmp_path / "c.yaml").write_text(f"model: {{rs: {{environment: {{reward_weight: 1.0}}}}}}\n{saved}")
    flags = {"prompts": ["p.jsonl"], "reward": ["r.py:f"], "environment": "r.py:Game", "config": tmp_path / "c.yaml"}
    assert request_of("model", flags, [], tmp_path / "run").draft.values.model.rs.environment.add_reward == expected
