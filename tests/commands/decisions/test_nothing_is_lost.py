"""What SFT trains on, and what is never overwritten or rounded away."""

from pathlib import Path

import pytest

import nemo_aligner
from nemo_aligner.algorithms.progress import NUM_PROMPTS, data_position
from nemo_aligner.configuration.command_line import configuration
from nemo_aligner.configuration.shared_choices import for_script
from nemo_aligner.errors import ConfigError
from tests.support.commands import cli, in_a_process  # noqa: F401
from tests.support.files import files, read, write
from tests.support.resolving import draft_of


def chosen_for_script(*overrides: str):
    draft = draft_of(configuration("gpt_rs_actor", overrides), [each.partition("=")[0] for each in overrides])
    draft.choose(for_script(draft))
    return draft


@pytest.mark.parametrize(
    ("columns", "given", "turns"), [({}, None, "all"), ({"reward": 1}, None, "last"), ({}, "last", "last")]
)
def test_sft_without_rewards_trains_on_all_turns(cli, tiny_nemo, columns, given, turns):  # noqa: F811
    write("r.jsonl", [{"text": f"fox {row}", "response": "dog", **columns} for row in range(3)])
    settings = [f"model.data.assistant_turns={given}"] if given else []
    said = cli("train", tiny_nemo, "--rollouts r.jsonl --dry-run", *settings)
    assert ("assistant_turns: all" in said) == (turns == "all") and "drop_last: false" in said
    script = chosen_for_script("model.data.data_impl=rollouts", "model.data.data_prefix=[r.jsonl]", *settings)
    assert script["model.data.assistant_turns"] == turns and script["model.data.drop_last"] is False


@pytest.mark.slow
@pytest.mark.parametrize("devices", [1, 2])
def test_sft_trains_on_every_row_once_per_epoch(cli, tiny_nemo, devices):  # noqa: F811
    write("r.jsonl", [{"text": f"fox {row}", "response": "the dog"} for row in range(5)])
    command = "train", tiny_nemo, "--rollouts", "r.jsonl", "--batch-size", 4, "--devices", devices
    command += ("--updates", 2)
    said = in_a_process(*command) + in_a_process(*command, "--epochs", 2)
    lines = [line for log in Path("runs/rs/rollouts").glob("train_rank*") for line in read(log) if line["trained_on"]]
    assert sorted((line["step"] // 2, line["prompt_index"]) for line in lines) == [
        (epoch, row) for epoch in range(2) for row in range(5)
    ]
    assert "step 4/4" in said and " of 4 prompts" not in said and "leaves out" not in said
    assert "loss 0.000" not in said and "were trainable" not in said


@pytest.mark.parametrize(("dropped", "consumed", "position"), [(True, 8, 12), (True, 12, 16), (False, 12, 12)])
def test_a_resumed_run_counts_epochs_as_its_checkpoint_did(dropped, consumed, position):
    settings = {NUM_PROMPTS: 10, "model.rs.num_rollout_samples": 4, "model.data.drop_last": dropped}
    assert data_position({"consumed_samples": consumed, "settings": settings}, 10, 4, drops_last=False) == (position, 0)


@pytest.mark.parametrize(
    ("overrides", "rounding"),
    [
        ((), "stochastic"),
        (("model.optim.name=mcore_distributed_optim",), "stochastic"),
        (("model.megatron_amp_O2=False",), "nearest"),
        (("model.rs.rounding=nearest",), "nearest"),
    ],
)
def test_the_hydra_script_rounds_stochastically_where_it_can(overrides, rounding):
    assert chosen_for_script(*overrides)["model.rs.rounding"] == rounding


@pytest.mark.parametrize(
    ("columns", "rewards"),
    [({"reward": 0.875}, "mine.py:length"), ({"reward_length": 0.875}, "mine.py:length --reward mine.py:even")],
)
def test_score_replaces_rewards_only_when_told_to(cli, columns, rewards):  # noqa: F811
    write("r.jsonl", [{"question": "q", "answer": 1, "response": "2", **columns}])
    before = files()
    said = cli("score r.jsonl --reward", rewards, code=2)
    assert "--output r_scored.jsonl to keep them, or --output r.jsonl to replace" in said and files() == before
    cli("score r.jsonl --output r_scored.jsonl --reward", rewards)
    assert "0.875" in Path("r.jsonl").read_text()
    cli("score r.jsonl --output ./r.jsonl --reward", rewards)
    assert read("r.jsonl") == read("r_scored.jsonl") and "0.875" not in Path("r.jsonl").read_text()


@pytest.mark.slow
def test_the_python_call_keeps_a_files_rewards_and_scores_a_table(cli):  # noqa: F811
    rows = [{"question": "q", "response": "2", "reward": 0.875}]
    write("r.jsonl", rows)
    with pytest.raises(ConfigError, match="already has values"):
        nemo_aligner.score("r.jsonl", reward="mine.py:length")
    assert nemo_aligner.score(rows, reward="mine.py:length").table.reward.tolist() == [0.5]
    assert read("r.jsonl") == rows
