"""What `megatron-rs train` chooses where nothing is given, and where it leaves the trained model."""

import json
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from nemo_aligner.commands.resolver import automatic as train_settings
from nemo_aligner.commands.resolver.automatic import Data, choices, for_epochs, refitted_batches
from nemo_aligner.commands.resolver.learning_rate import learning_rates
from nemo_aligner.configuration.command_line import configuration
from nemo_aligner.configuration.draft import Choice
from nemo_aligner.data.nlp.data_files import count_split_prompts
from nemo_aligner.errors import ConfigError
from tests.support.resolving import draft_of, values_of

MODEL = OmegaConf.create(
    {"num_layers": 2, "hidden_size": 64, "ffn_hidden_size": 128, "num_attention_heads": 4, "encoder_seq_length": 256}
)


@pytest.fixture
def chosen(tmp_path, monkeypatch):
    """The configuration with what is chosen for `data`, beside settings that are given."""
    monkeypatch.chdir(tmp_path)
    for name, count in (("train", 40), ("val", 11)):
        lines = [json.dumps({"text": f"{name} {number}", "answer": "a"}) + "\n" for number in range(count)]
        Path(f"{name}.jsonl").write_text("".join(lines))

    def choose(data: Data, *settings: str):
        cfg, given = configuration("gpt_rs_actor", settings), [setting.partition("=")[0] for setting in settings]
        draft = draft_of(cfg, given)
        draft.choose(choices(MODEL, data, draft))
        draft.refit(for_epochs(draft, {}))
        draft.refit(learning_rates(draft, 0.2, None))
        return cfg

    return choose


def test_batches_of_a_resumed_run_change_only_if_they_no_longer_divide_a_step(chosen):
    cfg = chosen(Data(["train.jsonl"]))
    assert (cfg.model.rs.rollout_micro_batch_size, cfg.model.global_batch_size) == (8, 16)
    cfg.model.rs.num_rollout_samples = 32
    assert values_of(refitted_batches(draft_of(cfg))) == {}
    cfg.model.rs.num_rollout_samples = 12
    assert values_of(refitted_batches(draft_of(cfg))) == {
        "model.rs.rollout_micro_batch_size": 4,
        "model.global_batch_size": 12,
    }


def test_all_prompts_of_a_file_to_measure_on_are_used(chosen):
    cfg = chosen(Data(["train.jsonl"], ["val.jsonl"]))
    assert count_split_prompts(cfg.model.data) == (40, 11)
    assert cfg.model.rs.num_val_samples >= 11 and cfg.model.data.held_out is None
    with pytest.raises(ConfigError, match="--validation is the whole validation set"):
        chosen(Data(["train.jsonl"], ["val.jsonl"]), "model.data.held_out=3")


@pytest.mark.parametrize("impl", ["jsonl", "rollouts"])
def test_validation_prompts_do_not_count_as_training_prompts(chosen, impl):
    Path("both.jsonl").write_text(Path("val.jsonl").read_text() + '{"text": "train 3", "answer": "b"}\n')
    cfg = chosen(Data(["train.jsonl"], ["both.jsonl"]), f"model.data.data_impl={impl}")
    assert count_split_prompts(cfg.model.data) == (39, 12)
    with pytest.raises(ConfigError, match="all training prompts are validation prompts too"):
        chosen(Data(["train.jsonl"], ["train.jsonl"]), f"model.data.data_impl={impl}")


def test_a_question_is_recognized_as_raw_text_and_as_a_chat(chosen):
    Path("chats.jsonl").write_text('{"question": "train 3", "answer": "b"}\n')
    cfg = chosen(Data(["train.jsonl"], ["chats.jsonl"]))
    assert count_split_prompts(cfg.model.data) == (39, 1)


def test_responses_to_learn_from_can_be_measured_on_prompts(chosen):
    cfg = chosen(Data(["train.jsonl"], ["val.jsonl"]), "model.data.data_impl=rollouts")
    assert count_split_prompts(cfg.model.data) == (40, 11) and cfg.trainer.rs.val_check_interval == 10
    cfg = chosen(Data(["train.jsonl"]), "model.data.data_impl=rollouts")
    assert cfg.trainer.rs.val_check_interval == 0


def test_passes_over_the_answers_come_before_the_steps_of_a_run(chosen):
    cfg = chosen(Data(["train.jsonl"], ["val.jsonl"], sft_epochs=3), "model.rs.num_rollout_samples=8")
    assert (cfg.model.rs.sft_steps, cfg.trainer.rs.max_steps, cfg.trainer.rs.max_epochs) == (15, 20, 7)


@pytest.mark.parametrize(
    ("num_prompts", "updates", "settings", "expected"),
    [
        (7168, None, [], (512, 128)),
        (2560, None, [], (256, 128)),
        (1280, None, [], (128, 128)),
        (7168, 1, [], (128, 128)),
        (7168, 8, [], (1024, 128)),
        (7168, None, ["model.rs.num_rollout_samples=256"], (256, 256)),
        (7168, 2, ["model.rs.num_rollout_samples=256"], (256, 128)),
        (7168, None, ["model.global_batch_size=32"], (128, 32)),
        (7168, None, ["model.rs.max_rollouts_per_prompt=null"], (64, 64)),
        (7168, None, ["trainer.accelerator=cpu"], (32, 32)),
    ],
)
def test_updates_per_step(chosen, monkeypatch, num_prompts, updates, settings, expected):
    monkeypatch.setattr(
        train_settings, "for_hardware", lambda *_: [Choice(f"trainer.{x}", 1, "") for x in ("devices", "num_nodes")]
    )
    Path("train.jsonl").write_text("".join(f'{{"text": "{number}", "answer": 1}}\n' for number in range(num_prompts)))
    cfg = chosen(Data(["train.jsonl"], ["val.jsonl"], updates=updates), "model.rs.reward.target=math", *settings)
    assert (cfg.model.rs.num_rollout_samples, cfg.model.global_batch_size) == expected


def test_updates_must_divide_a_step_and_apply_to_a_resumed_run(chosen):
    with pytest.raises(ConfigError, match="--batch-size that is a multiple of 3"):
        chosen(Data(["train.jsonl"], updates=3), "model.rs.num_rollout_samples=8")
    assert values_of(refitted_batches(draft_of(chosen(Data(["train.jsonl"]))), updates=2)) == {
        "model.global_batch_size": 8
    }


FUNCTION, GRADER = "model.rs.reward.target=mine.py:score", "model.rs.reward.target=exact_match"


@pytest.mark.parametrize(
    "settings, rounds, skips_unsolved",
    [
        ([FUNCTION], 3, True),
        ([FUNCTION, "model.rs.accept.at_least=1"], 3, False),
        ([GRADER], 7, False),
        ([FUNCTION, "model.rs.num_rollouts_per_prompt=8"], 0, False),
        ([GRADER, "model.rs.max_rollouts_per_prompt=4"], 0, False),
        ([FUNCTION, "model.rs.selection.kl_penalty=0.1"], 0, False),
        (["model.rs.reward.target=majority_vote"], 0, False),
        (["model.rs.reward.target=judge"], 0, True),
        (["model.rs.reward.target=some/reward-model"], 0, True),
        (["model.rs.reward.target=http://localhost:5555"], 0, True),
        ([], 0, True),  # remote_rm
    ],
)
def test_retries_need_an_automatic_number_of_samples_and_a_cheap_reward(chosen, settings, rounds, skips_unsolved):
    rs = chosen(Data(["train.jsonl"]), *settings).model.rs
    assert (rs.retry.rounds, rs.selection.skip_unsolved) == (rounds, skips_unsolved)
