"""Time budgets, the size of the validation set, and the advice to continue a run."""

import json
import re
import shlex
from pathlib import Path

import pandas as pd
import pytest

from nemo_aligner.commands.resolver import automatic as train_settings
from nemo_aligner.monitoring.report import evaluation
from nemo_aligner.monitoring.report.best_step import reason_for_more_sft, reasons_to_continue, warm_up_in_words
from nemo_aligner.monitoring.summaries import detectable_change
from tests.support.commands import DATA, dry_run, in_a_process, invoke  # noqa: F401
from tests.support.files import files
from tests.support.resolving import request_of
from tests.support.tiers import exhaustive


def test_a_budget_lifts_only_the_default_limit_of_steps(dry_run, tiny_nemo):  # noqa: F811
    loop = dry_run(tiny_nemo, *DATA, "--max-minutes", 2.5)[0].trainer.rs
    assert loop.max_minutes == 2.5 and loop.max_steps >= loop.max_epochs >= 100_000
    assert dry_run(tiny_nemo, *DATA, "--max-minutes", 2.5, "--max-steps", 7)[0].trainer.rs.max_steps == 7


@pytest.mark.slow
def test_a_run_that_has_stopped_early_refuses_changed_settings_at_once(invoke, tiny_nemo):  # noqa: F811
    command = "train", tiny_nemo, *DATA, "--batch-size", 2, "--max-length", 4, "trainer.rs.val_check_interval=1"
    assert "early stopping" in in_a_process(*command, "trainer.rs.stop_at_reward=-2")
    before = files()
    result = invoke(*command, "trainer.rs.stop_at_reward=-1", "--lr", 0.5, "--output", "trained")
    assert result.exit_code == 2 and "--lr 0.5 (was" in result.output and files() == before
    assert "finished   early, after 1 step;" in invoke(*command, "trainer.rs.stop_at_reward=-1").output


@pytest.mark.slow
def test_a_lora_run_names_what_it_skips_and_how_to_export_it(invoke, tiny_nemo):  # noqa: F811
    printed = in_a_process("train", tiny_nemo, *DATA, "--batch-size", 6, "--max-length", 4, "--run", "my run", "--lora",
                           "--epochs", 1, "--train-on-truncated")  # fmt: skip
    adapters = "my run/checkpoints/my run.nemo"
    assert "each epoch leaves out 4 of them at random" in printed and f"{adapters} (LoRA adapters only)" in printed
    assert invoke(*shlex.split(re.search(r"megatron-rs (convert .*)", printed)[1])).exit_code == 0
    assert Path("my run/hugging_face/config.json").exists()
    for command in ("train", "evaluate"):
        result = invoke(command, adapters, *DATA)
        assert result.exit_code == 2 and "only LoRA adapters; give the run's folder my run," in result.output


def test_a_repeated_mapping_is_an_error(invoke):  # noqa: F811
    result = invoke("train", "--columns", "{messages: text}", "--columns={answer: code}", "--help")
    assert result.exit_code == 2 and "--columns is repeated" in result.output


def test_sft_may_have_fewer_prompts_than_a_batch(invoke, tiny_nemo):  # noqa: F811
    Path("two.jsonl").write_text("".join(f'{{"text": "w{row % 2}", "response": "w{row}"}}\n' for row in range(6)))
    result = invoke("train", tiny_nemo, "--rollouts", "two.jsonl", "--batch-size", 4, "--dry-run")
    assert result.exit_code == 0 and "2 for training" in result.output


def test_a_batch_that_the_replicas_cannot_share_is_named_by_its_flag(invoke, tiny_nemo):  # noqa: F811
    result = invoke("train", tiny_nemo, *DATA, "--batch-size", 4, "--devices", 3, "--dry-run")
    assert result.exit_code == 2 and "--batch-size 4 must be a multiple of data-parallel replicas=3" in result.output


@pytest.mark.exhaustive
def test_the_printed_command_continues_the_run(invoke, tiny_nemo):  # noqa: F811
    def advice(printed):
        return shlex.split(re.search(r"megatron-rs (train --config .*)", printed)[1])

    printed = in_a_process("train", tiny_nemo, *DATA, "--batch-size", 2, "--max-length", 4, "--run", "my run",
                           "--max-minutes", 0.0001, "--output", "trained.nemo", "--train-on-truncated")  # fmt: skip
    assert "step 1/1" in printed and "only 2 of 16 prompts were used" in printed and Path("trained.nemo").exists()
    printed = in_a_process(*advice(printed))
    assert "step 2/2" in printed and "written    trained.nemo" in printed and "warning" not in printed
    printed = in_a_process(*advice(printed), "--max-minutes", 10, "--max-steps", 4)
    printed = in_a_process(*advice(printed))
    assert "step 5/8" in printed and "step 8/8" in printed and "train --config" not in printed


@pytest.mark.parametrize(
    ("settings", "reward", "expected"),
    [
        (["trainer.accelerator=cpu", "trainer.devices=1"], "math", 128),
        (["trainer.devices=4"], "math", 2048),
        *exhaustive(
            [
                (["trainer.devices=1"], "math", 512),
                (["trainer.devices=1"], "majority_vote", 128),
                (["trainer.devices=1", "model.rs.num_val_rollouts_per_prompt=2"], "math", 256),
                (["trainer.devices=1", "trainer.rs.val_check_interval=1"], "math", 128),
                (["trainer.devices=10"], "math", 2500),
            ]
        ),
    ],
)
@pytest.mark.slow
def test_validation_takes_a_tenth_of_the_sampling_up_to_an_error_of_one_point(tmp_path, settings, reward, expected):
    file = tmp_path / "prompts.jsonl"
    file.write_text("".join(json.dumps({"text": f"fox {n}", "answer": n}) + "\n" for n in range(15_000)))
    flags = {"prompts": [str(file)], "reward": [reward]}
    request = request_of("model", flags, ["trainer.num_nodes=1", *settings], tmp_path / "run")
    assert train_settings.default_held_out([str(file)], request.draft) == expected


@pytest.mark.parametrize(
    ("rewards", "change"),
    [
        ([0, 1] * 64, "0.13"),
        ([0] * 22, "0.21"),  # 2 * sqrt(0.25 / 22): the start has no error, but a trained model will
        ([1] + [0] * 21, "0.24"),
        ([-2, 2] * 64, "0.50"),
        ([0.49, 0.51] * 64, None),
        ([1], None),
    ],
)
def test_a_noisy_validation_says_what_it_can_detect(rewards, change):
    rewards = pd.Series(rewards, dtype=float)
    line = detectable_change(
        {"global_rewards": rewards.mean(), "global_rewards_stderr": rewards.sem()}, len(rewards), rewards
    )
    assert line == (change and f"with {len(rewards)} prompts, a change of less than about {change} may be noise")


def validations(solved: dict[int, int]) -> pd.DataFrame:
    """At each step, the first so many of 100 prompts are solved."""
    rows = [(step, prompt, float(prompt < count)) for step, count in solved.items() for prompt in range(100)]
    return pd.DataFrame(rows, columns=["step", "prompt", "reward"])


@pytest.mark.parametrize(
    ("solved", "num_seen", "expected"),
    [
        ({0: 5, 10: 10, 20: 20}, 9000, ["the reward rose by 0.100 ± 0.030 since step 10"]),
        ({0: 5, 10: 10, 15: 41, 20: 40}, 9000, []),  # it has stopped rising
        ({0: 5, 10: 50, 20: 100}, 1260, []),  # nothing is left to gain
        ({0: 20, 10: 19}, 1260, []),  # nothing has been gained
        ({0: 5, 10: 20, 20: 21}, 9000, []),
        ({0: 5, 5: 20}, 9000, ["the reward rose by 0.150 ± 0.036 since the start"]),  # too short to show a plateau
        ({0: 5, 5: 6}, 9000, []),
        ({0: 5, 10: 20, 20: 21}, 1260, ["only 1,260 of 7,345 prompts were used"]),
        ({0: 5, 10: 20, 20: 10}, 1260, []),
        ({}, 1260, ["only 1,260 of 7,345 prompts were used"]),
    ],
)
def test_reasons_to_continue(solved, num_seen, expected):
    assert reasons_to_continue(validations(solved), num_seen, 7345) == expected


@pytest.mark.parametrize(("num_solved", "expected"), [(10, 0), (33, 1), (67, 2), (100, 3)])
def test_the_closing_examples_are_typical(monkeypatch, num_solved, expected):
    heldout = validations({0: 0, 5: num_solved}).iloc[::-1]  # the first prompts stay unsolved
    monkeypatch.setattr(evaluation, "texts_of", lambda rows: [("question", f"of step {step}") for step in rows.step])
    lines = [line for line in evaluation.typical_examples(heldout) if line.startswith("  after")]
    assert len(lines) == 3 and sum(line.endswith("reward 1") for line in lines) == expected


def test_the_closing_examples_have_responses_that_differ(monkeypatch):
    monkeypatch.setattr(evaluation, "texts_of", lambda rows: [("question", str(reward)) for reward in rows.reward])
    lines = [*evaluation.typical_examples(validations({0: 0, 5: 10}))]
    assert [line.split()[-1] for line in lines if line.startswith("  ")] == ["0", "1"] * 3


def test_a_run_without_any_reward_is_not_advised_to_continue():
    assert reasons_to_continue(validations({0: 0, 10: 0}), 1, 7345) == []


def test_the_gain_of_the_warm_up_is_told_apart():
    heldout = validations({0: 0, 25: 40, 27: 50})
    assert warm_up_in_words(heldout, 25) == [
        "warm-up    reached 0.400; rejection sampling changed that by +0.100 ± 0.030"
    ]
    assert warm_up_in_words(heldout, 0) == warm_up_in_words(heldout, 27) == warm_up_in_words(heldout, 10) == []


def test_gains_of_the_sft_warm_up_are_no_reason_to_continue():
    heldout = validations({0: 0, 10: 0, 25: 40, 27: 41})
    assert reasons_to_continue(heldout, 1, 1) and not reasons_to_continue(heldout, 1, 1, num_sft_steps=25)


@pytest.mark.parametrize(
    ("flags", "budget", "num_prompts"),
    [([], 4, 32), *exhaustive([(["--keep", 2], 8, 16), (["--keep", 1, "-n", 32], 32, 16), (["-n", 8], None, 16)])],
)
@pytest.mark.slow
def test_a_small_budget_gets_more_prompts_at_the_same_rate(dry_run, tiny_nemo, flags, budget, num_prompts):  # noqa: F811
    Path("many.jsonl").write_text("".join(json.dumps({"text": f"fox {n}", "answer": n}) + "\n" for n in range(768)))
    model = dry_run(tiny_nemo, "--prompts", "many.jsonl", "--reward", "math", *flags)[0].model
    assert (model.rs.max_rollouts_per_prompt, model.rs.num_rollout_samples, model.optim.lr) == (
        budget,
        num_prompts,
        2e-5,
    )


@pytest.mark.parametrize(("keep", "expected"), [(1, 32), (2, 64)])
def test_a_resumed_run_keeps_its_samples_per_kept_response(tmp_path, keep, expected):
    (tmp_path / "prompts.jsonl").write_text('{"text": "fox", "answer": 1}\n')
    (tmp_path / "run/checkpoints").mkdir(parents=True)
    (tmp_path / "run/checkpoints/run.nemo").touch()
    (tmp_path / "run.yaml").write_text("{trainer: {}, model: {rs: {max_rollouts_per_prompt: 32, top_n_rollouts: 1}}}")
    flags = {"prompts": [str(tmp_path / "prompts.jsonl")], "reward": ["math"], "keep": keep}
    assert request_of("model", flags, [], tmp_path / "run").draft.values.model.rs.max_rollouts_per_prompt == expected


@pytest.mark.exhaustive
def test_a_lora_run_starts_from_the_adapters_of_another(invoke, dry_run, tiny_nemo):  # noqa: F811
    in_a_process("train", tiny_nemo, *DATA, "--lora-rank", 4, "--max-length", 4, "--max-steps", 1, "--run", "first")
    cfg, _ = dry_run(tiny_nemo, *DATA, "--lora", "model.peft.restore_from_path=first/checkpoints/first.nemo")
    assert (cfg.model.peft.lora_tuning.adapter_dim, cfg.model.peft.lora_tuning.target_modules) == (4, ["all"])


@pytest.mark.parametrize(
    "solved, num_seen, expected",
    [
        ({0: 0, 40: 50, 80: 70, 120: 80}, 100, True),
        ({0: 0, 80: 80, 120: 80}, 100, False),
        ({0: 0, 120: 80}, 999, False),
    ],
)
def test_more_sft_is_proposed_only_with_unused_rows_and_a_rising_reward(solved, num_seen, expected):
    heldout = validations(solved).assign(answered="a")
    assert (reason_for_more_sft(heldout, num_seen, 999, num_sft_steps=120) is not None) == expected
