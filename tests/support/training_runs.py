"""Runs of the training script with a tiny model: their folder, their command, and what they leave behind."""

import json
import string
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from nemo_aligner.testing.tiny_models import END
from tests.support.launch import SCRIPT, environment, run_forked
from tests.support.tiny import load_actor

G, N, K, NUM_VAL = 2, 3, 2, 3
# So many of the tokenizer's 320 tokens end a response that about every second response ends within 8 tokens.
END_STRINGS = json.dumps(list(string.ascii_uppercase + string.digits))
REWARD = """
import time

def last_token(prompts, responses, *, response_tokens, records, seconds=0):
    time.sleep(seconds)
    assert all(prompt == record["text"] for prompt, record in zip(prompts, records))
    return [tokens[-1] % 10 for tokens in response_tokens]
"""
# For comparing weights between layouts. Adam's step is about lr * g / (|g| + eps), so with the default eps it turns a
# gradient that is only rounding error, 1e-8 here, into a full step. This eps damps that ten thousand times, and is
# still a tenth of a typical gradient, so the second moment matters.
SMOOTH_ADAM = "+model.optim.eps=1e-4"


@pytest.fixture(scope="module")
def workplace(tmp_path_factory, tiny_nemo):
    """A folder with prompts and a reward function, in which the script is started."""
    folder = tmp_path_factory.mktemp("run")
    for name, count in (("train", 6), ("val", NUM_VAL)):
        lines = [json.dumps({"text": f"{END}the quick brown {name} {i}"}) for i in range(count)]
        (folder / f"{name}.jsonl").write_text("\n".join(lines) + "\n")
    (folder / "reward.py").write_text(REWARD)
    (folder / "tiny.nemo").symlink_to(tiny_nemo)
    return folder


def command(log_dir: str, *overrides: str) -> list[str]:
    settings = {
        "trainer.num_nodes": 1, "trainer.devices": 1, "trainer.accelerator": "cpu", "trainer.precision": 32,
        "trainer.rs.max_steps": 2, "trainer.rs.val_check_interval": 2, "++trainer.rs.val_at_start": False,
        "++trainer.rs.report": False,
        "exp_manager.explicit_log_dir": log_dir, "exp_manager.name": "tiny",
        "pretrained_checkpoint.restore_from_path": "tiny.nemo",
        "model.data.data_prefix": "{train: [train.jsonl], validation: [val.jsonl], test: [val.jsonl]}",
        "model.rs.reward.target": "reward.py:last_token",
        "model.rs.rollout_micro_batch_size": 1, "model.rs.num_rollout_samples": G,
        "model.rs.num_rollouts_per_prompt": N, "model.rs.top_n_rollouts": K,
        "model.rs.val_rollout_micro_batch_size": 2, "model.rs.num_val_samples": 4,
        "model.rs.length_params.max_length": 8, "model.rs.sampling_params.end_strings": END_STRINGS,
        "model.megatron_amp_O2": False, "model.global_batch_size": G,
        "model.encoder_seq_length": 128, "model.data.seq_length": 48,
        "model.optim.name": "adamw", "model.optim.lr": 1e-3, "model.optim.sched.warmup_steps": 0,
        "model.optim.sched.constant_steps": 0, "model.optim.sched.min_lr": 0,
    }  # fmt: skip
    return [sys.executable, str(SCRIPT), *(f"{key}={value}" for key, value in settings.items()), *overrides]


def run_script(workplace: Path, log_dir: str, *overrides: str) -> subprocess.CompletedProcess:
    return run_forked(command(log_dir, *overrides), environment(), workplace)


def rollouts(folder: Path, split: str, rank: int = 0) -> list[dict]:
    return [json.loads(line) for line in (folder / "rollouts" / f"{split}_rank{rank}.jsonl").read_text().splitlines()]


def scalars(folder: Path) -> dict[str, list[tuple[int, float]]]:
    events = EventAccumulator(str(folder)).Reload()
    return {tag: [(event.step, event.value) for event in events.Scalars(tag)] for tag in events.Tags()["scalars"]}


def weights(folder: Path) -> dict[str, torch.Tensor]:
    one_process = {
        "tensor_model_parallel_size": 1, "pipeline_model_parallel_size": 1,
        "virtual_pipeline_model_parallel_size": None, "optim.name": "adamw",
    }  # fmt: skip
    model = load_actor(folder / "checkpoints/tiny.nemo", **one_process)
    return {name: value.clone() for name, value in model.named_parameters()}


def trajectory(folder: Path) -> dict:
    """Rollouts with rewards and selections by step, losses by optimizer step; each is there once."""
    losses = scalars(folder)["train_optim/loss"]
    found = {"loss": dict(losses)}
    assert len(found["loss"]) == len(losses)
    for split in ("train", "val"):
        lines = rollouts(folder, split)
        for step in {line["step"] for line in lines}:
            found[split, step] = sorted(json.dumps(line) for line in lines if line["step"] == step)
    return found
