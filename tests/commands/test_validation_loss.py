"""SFT without a reward: its validation loss against transformers', and what that loss decides."""

import re
from pathlib import Path

import pandas as pd
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from nemo_aligner.monitoring.report.validation_loss import losses_in_words, read_losses
from tests.support.commands import in_a_process, invoke, start_command  # noqa: F401
from tests.support.files import write
from tests.support.tiers import by_tier

# They do not fill whole batches, and differ in length.
VALIDATION = [{"prompt": f"the quick {number}", "completion": " brown" * (1 + number % 4)} for number in range(7)]
COMMAND = (
    "--rollouts", "train.jsonl", "--validation", "val.jsonl", "--batch-size", 4, "trainer.rs.val_check_interval=1",
)  # fmt: skip
LAYOUTS = {
    "DP": ["trainer.devices=2"],
    "TP": ["trainer.devices=2", "--tensor-parallel", 2],
    "PP": ["trainer.devices=2", "model.pipeline_model_parallel_size=2"],
    "LoRA, padded": ["--lora", "model.rs.training.max_tokens_per_pack=null"],
}


@pytest.fixture(autouse=True)
def data(invoke):  # noqa: F811
    write("train.jsonl", [{"prompt": f"the lazy {number}", "completion": " dog"} for number in range(32)])
    write("val.jsonl", VALIDATION)


def loss_in_transformers(folder) -> float:
    model, tokenizer = AutoModelForCausalLM.from_pretrained(folder), AutoTokenizer.from_pretrained(folder)
    rows = [[*tokenizer(row["prompt"] + row["completion"]).input_ids, tokenizer.eos_token_id] for row in VALIDATION]
    tokens = torch.nn.utils.rnn.pad_sequence([torch.tensor(row) for row in rows], batch_first=True)
    labels = torch.full_like(tokens, -100)
    for label, ids, row in zip(labels, rows, VALIDATION, strict=True):
        start = len(tokenizer(row["prompt"]).input_ids)
        label[start : len(ids)] = torch.tensor(ids[start:])
    return model(tokens, labels=labels).loss.item()


def test_the_loss_chooses_the_best_model_and_stops_the_run(invoke, tiny_hf):  # noqa: F811
    write("train.jsonl", [{"prompt": f"the lazy {number}", "completion": " brown dog"} for number in range(32)])
    command = "train", tiny_hf, *COMMAND, "--lr", 0.02, "--output", "best", "trainer.rs.patience=2"
    printed = in_a_process(*command)
    losses = read_losses(Path("runs/rs/rollouts"))
    best = losses.iloc[1:].idxmin()
    assert losses.index[-1] == losses.idxmin() + 2 < 8 and "early stopping" in printed
    assert losses[0] == pytest.approx(loss_in_transformers(tiny_hf), rel=1e-5)
    assert losses[best] == pytest.approx(loss_in_transformers("best"), rel=1e-5)
    assert f"validation loss {losses[0]:.4f} (step 0) -> " in printed and "more steps may help" not in printed
    assert not re.search("reward", printed.partition("early stopping")[2])
    assert "finished   early" in invoke(*command).output
    assert invoke("report", "runs/rs").exit_code == 0 and "Validation loss" in Path("runs/rs/report.html").read_text()


@pytest.mark.parametrize("layout", by_tier(LAYOUTS, quick=(), slow=("DP",)))
def test_the_loss_is_the_same_in_every_layout(tiny_hf, layout):
    in_a_process("train", tiny_hf, *COMMAND, "--max-steps", 1, "--lr", 0.001, "--output", "last", *LAYOUTS[layout])
    expected = [loss_in_transformers(each) for each in (tiny_hf, "last")]
    assert read_losses(Path("runs/rs/rollouts")).tolist() == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    "more, problem",
    [
        (["trainer.rs.stop_at_reward=1"], "needs a --reward to validate with"),
        (["model.data.validation_impl=rollouts", "--reward", "mine.py:length"], "takes no --reward"),
    ],
)
def test_settings_that_need_a_reward_or_exclude_it(invoke, tiny_nemo, more, problem):  # noqa: F811
    result = invoke("train", tiny_nemo, *COMMAND, *more, "--dry-run")
    assert result.exit_code == 2 and problem in result.output


@pytest.mark.parametrize(
    "losses, last_line",
    [
        ([3, 2, 1], "validation loss 3.0000 (step 0) -> 1.0000 (step 2)"),
        ([3, 1, 2], "may be overfitting"),
        ([1, 2, 3], "no step has a lower validation loss than the start"),
    ],
)
def test_the_last_lines(losses, last_line):
    lines = losses_in_words(pd.Series(losses, dtype=float))
    assert last_line in lines[-1] and (losses[1] < losses[2]) == any("best       step 1" in line for line in lines)


def test_a_model_that_is_worse_than_the_start_is_not_exported(invoke, tiny_hf):  # noqa: F811
    command = "train", tiny_hf, *COMMAND, "--lr", 0.02, "--max-steps", 2, "--output", "trained"
    process = start_command(*command)
    assert "is worse than the start: validation loss +" in "".join(process.communicate()) and process.returncode == 1
    assert invoke(*command).exit_code == 1
    assert Path("runs/rs/checkpoints/rs.nemo").exists() and not Path("trained").exists()
