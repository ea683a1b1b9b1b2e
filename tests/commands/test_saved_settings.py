"""A saved config stands for the command that wrote it: automatic values are chosen again, edited ones are kept."""

from pathlib import Path

import pytest
from omegaconf import OmegaConf

from nemo_aligner.configuration import combinations
from tests.support.commands import DATA, dry_run, invoke  # noqa: F401
from tests.support.tiers import exhaustive_except


@pytest.fixture
def edited(dry_run):  # noqa: F811
    def run(arguments, changes):
        saved, _ = dry_run(*arguments)
        OmegaConf.save(OmegaConf.merge(saved, OmegaConf.from_dotlist(changes)), "saved.yaml")
        return dry_run("--config", "saved.yaml")[0]

    return run


@pytest.mark.slow
@pytest.mark.parametrize(
    "edit",
    exhaustive_except(
        [
            ("trainer.rs.max_steps=50", "--max-steps 50"),
            ("trainer.rs.max_epochs=3", "--epochs 3"),
            ("model.rs.num_rollout_samples=6", "--batch-size 6"),
            ("model.rs.top_n_rollouts=2", "model.rs.top_n_rollouts=2"),
            ("model.data.held_out=3", "model.data.held_out=3"),
            ("model.optim.lr=0.25", "--lr 0.25"),
        ],
        ("trainer.rs.max_steps=50", "--max-steps 50"),
    ),
)
def test_an_edit_has_the_effect_of_the_flag(edited, dry_run, tiny_nemo, edit):  # noqa: F811
    change, flags = edit
    assert edited([tiny_nemo, *DATA], [change]) == dry_run(tiny_nemo, *DATA, *flags.split())[0]


@pytest.mark.slow
def test_epochs_suffice_for_the_steps(edited, dry_run, tiny_nemo):  # noqa: F811
    """16 prompts are for training, so an epoch has one step of 9."""
    assert dry_run(tiny_nemo, *DATA, "--batch-size", 9, "--max-steps", 7)[0].trainer.rs.max_epochs == 7
    cfg = edited([tiny_nemo, *DATA, "--batch-size", 8, "--sft-epochs", 2], ["trainer.rs.max_steps=30"])
    assert (cfg.model.rs.sft_steps, cfg.trainer.rs.max_epochs) == (4, 2 + 15)
    assert edited([tiny_nemo, "--rollouts", "prompts.jsonl"], ["trainer.rs.max_steps=9"]).trainer.rs.max_epochs == 5


@pytest.mark.slow
def test_a_value_stays_if_its_automatic_entry_is_deleted(edited, dry_run, tiny_nemo):  # noqa: F811
    first, _ = dry_run(tiny_nemo, *DATA)
    cfg = edited(
        [tiny_nemo, *DATA],
        ["automatic=[]", "model.rs.num_rollout_samples=32", "model.data.data_prefix=[prompts.jsonl,prompts.jsonl]"],
    )
    assert (cfg.model.optim.lr, cfg.model.global_batch_size) == (first.model.optim.lr, first.model.global_batch_size)


@pytest.mark.slow
def test_the_wandb_name_follows_the_folder(dry_run, tiny_nemo, monkeypatch):  # noqa: F811
    monkeypatch.setattr(combinations, "has_package", lambda name: name == "wandb")
    Path("saved.yaml").write_text(dry_run(tiny_nemo, *DATA, "--wandb", "project", "--run", "first")[1])
    assert dry_run("--config", "saved.yaml", "--run", "second")[0].exp_manager.wandb_logger_kwargs.name == "second"


@pytest.mark.slow
def test_sft_that_validates_on_its_own_file_is_repeated_from_its_yaml(dry_run, tiny_nemo):  # noqa: F811
    data = "--rollouts", "prompts.jsonl", "--validation", "prompts.jsonl", "--reward", "mine.py:length"
    first, text = dry_run(tiny_nemo, *data, "model.data.skip_validation_prompts=False")
    Path("run.yaml").write_text(text)
    assert dry_run("--config", "run.yaml")[0] == first
