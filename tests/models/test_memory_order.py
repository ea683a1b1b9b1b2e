"""The order in which a run offloads, prefetches and frees GPU memory.

A CPU cannot show what another order costs in time or memory, so the order itself is compared.
"""

import itertools
from types import SimpleNamespace

import pytest
import torch
from omegaconf import OmegaConf

from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.data.nlp.builders import build_dataloader, identity_collate
from nemo_aligner.distributed.timers import Timer
from nemo_aligner.generation.engine import Engine
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.optim.offload import OptimizerOffload
from nemo_aligner.rewards.functions.scorer import PythonRewardModel
from nemo_aligner.run.setup import init_using_ptl
from tests.support.fake_trainer import Checkpoints, Logger, Prompts
from tests.support.first_step import PROMPTS, RS
from tests.support.loaded_rewards import load_reward_function
from tests.support.tiny import load_actor

WATCHED = {
    "to host": (OptimizerOffload, "offload"),
    "to GPU": (OptimizerOffload, "start_onload"),
    "wait": (OptimizerOffload, "__exit__"),
    "sample": (Engine, "begin"),
    "free KV cache": (Engine, "release"),
    "pass": (passes, "run_schedule"),
    "update": (torch.optim.AdamW, "step"),
}
LOOP = {
    "max_epochs": 2,
    "max_steps": 2,
    "val_check_interval": 1,
    "save_interval": 1,
    "model_gbs": 4,
    "model_mbs": 2,
    "gradient_clip_val": 1.0,
    "rollout_batch_seq_length": None,
}
# "pass" is a forward pass with or without a backward pass; "wait" also starts a copy to the GPU if none has begun.
EXPECTED = {
    "resident": [
        "to host, sample, to GPU, free KV cache, to GPU, free KV cache",  # the first step samples, and prefetches
        "to host, pass, free KV cache",  # it measures the loss on which the drift is based
        "wait, to GPU, pass, update, pass, update",
        "to host, sample, free KV cache, to host, pass, free KV cache",  # validation
        "wait, to GPU, save",
        "to host, sample, to GPU, free KV cache, to GPU, free KV cache",  # the second step
        "to GPU, pass, wait, to GPU, update, pass, update",  # the prefetch overlaps with the first pass
        "to host, sample, free KV cache, to host, pass, free KV cache",
        "wait, to GPU, save",
    ],
    "streamed": [
        "to host, sample, free KV cache",
        "to host, pass, free KV cache",
        "to host, pass, update, pass, update",
        "to host, sample, free KV cache, to host, pass, free KV cache",
        "to host, wait, to GPU, save",
        "to host, sample, free KV cache",
        "to host, pass, update, pass, update",
        "to host, sample, free KV cache, to host, pass, free KV cache",
        "to host, wait, to GPU, save",
    ],
}


def events_of_a_run(archive, monkeypatch, is_streamed):
    """Return the events of two steps with two updates, a validation and a checkpoint each, without repetitions."""
    optim = OmegaConf.create({"name": "mcore_distributed_optim", "lr": 1e-3})
    rs = {**RS, "training.stream_adam_states": is_streamed}
    events = []

    def watch(event, function):
        def watched(*args, **kwargs):
            events.append(event)
            return function(*args, **kwargs)

        return watched

    for event, (owner, name) in WATCHED.items():
        monkeypatch.setattr(owner, name, watch(event, getattr(owner, name)))
    actor = load_actor(archive, rs=rs, optim=optim, micro_batch_size=2, global_batch_size=4)
    init_using_ptl(actor.trainer, actor, None, [])
    cfg = OmegaConf.create({"model": {"seed": 5, "data": {"num_workers": 0}}})
    loader = build_dataloader(cfg, Prompts(PROMPTS, ()), 0, 4, 4, collate_fn=identity_collate, load_gbs=False)
    checkpoints = Checkpoints([])
    checkpoints.custom_save = watch("save", checkpoints.custom_save)
    trainer = RSTrainer(
        cfg=OmegaConf.create(LOOP),
        model=actor,
        optimizer=actor.optimizers(use_pl_optimizer=False),
        scheduler=SimpleNamespace(step=lambda: None),
        train_dataloader=loader,
        val_dataloader=loader,
        logger=Logger(),
        ckpt_callback=checkpoints,
        run_timer=Timer(None),
        num_rollouts_per_prompt=3,
        top_n_rollouts=2,
        rm=PythonRewardModel(load_reward_function("tests.support.first_step.reward"), actor.tokenizer),
    )
    events.clear()
    trainer.fit()
    return [event for event, _ in itertools.groupby(events)]


@pytest.mark.skipif(torch.cuda.is_available(), reason="a GPU's checkpoints are written from the host")
@pytest.mark.parametrize("placement", ["resident", "streamed"])
def test_a_run_moves_and_frees_memory_in_this_order(tiny_nemo, monkeypatch, placement):
    events = events_of_a_run(tiny_nemo, monkeypatch, is_streamed=placement == "streamed")
    assert events == ", ".join(EXPECTED[placement]).split(", ")
