"""A resumed run has the settings of its checkpoint where its command gives none."""

import pytest
import torch
from omegaconf import OmegaConf

from nemo_aligner.configuration.continuing import draft_of_script, resume
from tests.support.resolving import draft_of

STORED = {
    "model.optim.lr": 1e-4,
    "model.hidden_dropout": 0.1,
    "model.optim.sched.warmup_steps": 10,
    "model.optim.sched.min_lr": 1e-5,
    "model.optim.sched.max_steps": 40,
    "model.rs.num_val_samples": 8,
    "model.rs.reward.target": "r.py:f",
    "pretrained_checkpoint.restore_from_path": "/old.nemo",
}


@pytest.fixture
def cfg(tmp_path):
    counters = {"step": 3, "consumed_samples": 24, "epoch": 0, "rs_optimization_step": 3}
    (tmp_path / "saved").mkdir()
    torch.save({"rs_trainer": counters, "rs_settings": STORED}, tmp_path / "saved/common.pt")
    cfg = OmegaConf.create(
        {
            "exp_manager": {"resume_from_checkpoint": str(tmp_path / "saved")},
            "pretrained_checkpoint": {"restore_from_path": "/new.nemo"},
            "model": {
                "optim": {"lr": 9e-7, "sched": {"warmup_steps": 0, "min_lr": "${..lr}", "max_steps": None}},
                "rs": {"num_rollout_samples": 8, "num_val_samples": "${.num_rollout_samples}"},
            },
        }
    )  # fmt: skip
    OmegaConf.set_struct(cfg, True)  # as a configuration that Hydra has put together
    return cfg


def test_what_the_command_leaves_open_comes_from_the_checkpoint(cfg):
    changed = resume(draft_of(cfg, ["model.rs.num_rollout_samples"]))
    assert cfg.model.hidden_dropout == 0.1  # which our configurations leave to the model
    assert cfg.model.optim.lr == 1e-4 and cfg.model.optim.sched.warmup_steps == 10
    assert cfg.model.optim.sched.min_lr == 1e-5 and cfg.model.rs.reward.target == "r.py:f"
    assert cfg.pretrained_checkpoint.restore_from_path == "/new.nemo" and cfg.model.optim.sched.max_steps is None
    assert "model.rs.num_val_samples" not in changed and "model.optim.lr" in changed


def test_what_the_command_gives_stays_and_interpolations_follow_it(cfg):
    cfg.model.rs.num_rollout_samples, cfg.model.optim.lr = 16, 3e-4
    resume(draft_of(cfg, ["model.rs.num_rollout_samples", "model.optim", "model.rs.reward.target"]))
    assert cfg.model.rs.num_val_samples == 8  # as it was, though the default is now 16
    assert cfg.model.optim.lr == cfg.model.optim.sched.min_lr == 3e-4 and cfg.model.optim.sched.warmup_steps == 0
    assert "reward" not in cfg.model.rs


def test_an_interpolation_that_fitted_stays_one(cfg):
    resume(draft_of(cfg, []))
    cfg.model.rs.num_rollout_samples = 4
    assert cfg.model.rs.num_val_samples == 4


def test_a_new_run_and_one_without_hydra_keep_their_settings(cfg):
    before = OmegaConf.to_container(cfg)
    assert resume(draft_of_script(cfg)) == []
    cfg.exp_manager.resume_from_checkpoint = None
    assert resume(draft_of(cfg, [])) == [] and cfg.model == before["model"]
