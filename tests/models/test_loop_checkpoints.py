"""`save_checkpoint`, `load_checkpoint` and `save_pretrained` on one rank."""

import errno
import json
import random

import numpy as np
import pytest
import torch
from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig
from omegaconf import OmegaConf
from transformers import AutoTokenizer

from nemo_aligner import load_policy
from nemo_aligner.checkpoint import background_save, loop_folder
from nemo_aligner.errors import ConfigError, NotFinite
from tests.support import plain_losses as plain
from tests.support.habits import (
    MATRIX,
    changed_since,
    optimizer_of,
    random_batch,
    tiny,
    update,
    weights_of,
    with_each_optimizer,
)
from tests.support.own_losses import Balance
from tests.support.plain_losses import LORA

PROMPTS = {"text": torch.tensor([[5, 6, 7]]), "length": torch.tensor([3])}
SHORT = "model.rs.length_params.max_length=4"


def noisy_step(policy, optimizer, scheduler=None):
    """Take a step that depends on all random streams, and on dropout."""
    rollouts = list(policy.sample([f"{random.random()} {np.random.rand()} {torch.rand(())}"], n=2))
    sampled = policy.infer(PROMPTS)["response_tokens"]
    optimizer.zero_grad()
    policy.get_loss_and_metrics(rollouts, forward_only=False)
    policy.get_loss_and_metrics({"response_tokens": sampled, "mask": torch.ones_like(sampled[:, 1:])}, False)
    optimizer.step()
    if scheduler is not None:
        scheduler.step()


def assert_resumes_exactly(folder, build):
    """`build` returns a policy, its optimizer, and the keywords of the checkpoint."""
    policy, optimizer, objects = build()
    assert policy.load_checkpoint(folder, **objects) == 0
    for step in range(2):
        noisy_step(policy, optimizer, objects.get("scheduler"))
        policy.save_checkpoint(folder, step + 1, **objects)
    for _ in range(2):
        noisy_step(policy, optimizer, objects.get("scheduler"))
    expected = weights_of(policy)

    policy, optimizer, objects = build()
    for _ in range(2):  # into a new policy, and back in time
        assert policy.load_checkpoint(folder, **objects) == 2
        for _ in range(2):
            noisy_step(policy, optimizer, objects.get("scheduler"))
        assert changed_since(expected, policy) == set()
    assert [path.name for path in folder.iterdir()] == ["step_2"]


@with_each_optimizer
def test_a_loop_resumes_exactly(tmp_path, precision, optimizer_name):
    def build():
        policy = tiny(SHORT, "++model.hidden_dropout=0.1", precision=precision, optimizer_name=optimizer_name)
        optimizer = optimizer_of(policy, optimizer_name)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: np.cos(step / 4))
        return policy, optimizer, {"optimizer": optimizer, "scheduler": scheduler}

    assert_resumes_exactly(tmp_path, build)


@pytest.mark.parametrize("optimizer_name", ["adamw", "distributed"])
def test_lora_with_the_models_seed_and_schedule_resumes_exactly(tmp_path, optimizer_name):
    def build():
        schedule = ["++model.optim.sched.max_steps=6", "model.optim.sched.warmup_steps=3", "model.seed=3"]
        policy = tiny(SHORT, *LORA, *schedule, precision="bf16", optimizer_name=optimizer_name)
        return policy, policy.get_optimizer(), {}

    assert_resumes_exactly(tmp_path, build)


@pytest.mark.parametrize("optimizer_class", [None, torch.optim.Adafactor])
def test_a_subclass_with_a_frozen_layer_resumes_exactly(tmp_path, optimizer_class):
    def build():
        policy = tiny(SHORT, model_class=Balance)
        policy.model.decoder.layers[0].requires_grad_(False)
        optimizer = policy.get_optimizer() if optimizer_class is None else optimizer_class(policy.parameters())
        return policy, optimizer, {"optimizer": optimizer}

    assert_resumes_exactly(tmp_path, build)


def test_an_optimizers_parameter_outside_the_model_is_saved(tmp_path):
    policy = tiny()
    offset = torch.nn.Parameter(torch.ones(1))
    optimizer = torch.optim.Adam([*policy.parameters(), offset])
    policy.save_checkpoint(tmp_path, 1, optimizer=optimizer)
    offset.data.zero_()
    policy.load_checkpoint(tmp_path, optimizer=optimizer)
    assert offset.item() == 1
    with pytest.raises(TypeError, match="its own save_checkpoint"):
        policy.save_checkpoint(tmp_path, 2, optimizer=optimizer, reference=tiny())


def test_learn_resumes_without_an_optimizer_in_the_script(tmp_path):
    policy = tiny()
    policy.learn(["a"], ["b"], relative_lr=1.0)
    policy.save_checkpoint(tmp_path, 1)
    policy.learn(["a"], ["c"], relative_lr=1.0)
    resumed = tiny()
    resumed.load_checkpoint(tmp_path)
    resumed.learn(["a"], ["c"], relative_lr=1.0)
    assert changed_since(weights_of(policy), resumed) == set()


def test_the_distributed_optimizer_gets_back_a_parameter_that_was_unfrozen_later(tmp_path):
    policies = [tiny(optimizer_name="distributed") for _ in range(2)]
    for policy in policies:
        policy.get_parameter(MATRIX).requires_grad_(False)
        policy.get_optimizer()
    first, second = policies
    first.get_parameter(MATRIX).requires_grad_(True)
    update(first, first.get_optimizer())
    first.save_checkpoint(tmp_path, 1)
    second.load_checkpoint(tmp_path)
    second.get_parameter(MATRIX).requires_grad_(True)
    for policy in policies:
        update(policy, policy.get_optimizer(), seed=1)
    assert changed_since(weights_of(first), second) == set()


@pytest.mark.parametrize(("failing", "step"), [("commit", 1), ("settle", 2)])
def test_an_interrupted_save_leaves_a_whole_checkpoint(tmp_path, monkeypatch, failing, step):
    policy = tiny()
    weights = {1: weights_of(policy)}
    policy.save_checkpoint(tmp_path, 1)
    update(policy, policy.get_optimizer())
    weights[2] = weights_of(policy)

    def fail(*arguments):
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch, pytest.raises(OSError):
        patch.setattr(loop_folder if failing == "commit" else background_save, failing, fail)
        policy.save_checkpoint(tmp_path, 2)
    assert policy.load_checkpoint(tmp_path) == step
    assert changed_since(weights[step], policy) == set()
    policy.save_checkpoint(tmp_path, 3)
    assert [path.name for path in tmp_path.iterdir()] == ["step_3"]


def test_saving_refuses_what_would_lose_state(tmp_path):
    policy = tiny()
    optimizer = torch.optim.AdamW(policy.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    with pytest.raises(ConfigError, match="optimizer=optimizer"):
        policy.save_checkpoint(tmp_path, 1)
    with pytest.raises(ConfigError, match="scheduler=scheduler"):
        policy.save_checkpoint(tmp_path, 1, optimizer=optimizer)
    with pytest.raises(TypeError, match="best is a float"):
        policy.load_checkpoint(tmp_path, best=0.5)
    policy.save_checkpoint(tmp_path, 1, optimizer=optimizer, scheduler=scheduler)
    with pytest.raises(ConfigError, match="another loop"):
        tiny().save_checkpoint(tmp_path, 2)
    scheduler.callback = print
    with pytest.raises(ConfigError, match=r"scheduler.state_dict\(\) cannot be stored"):
        policy.save_checkpoint(tmp_path, 2, optimizer=optimizer, scheduler=scheduler)
    policy.get_parameter(MATRIX).data[0] = torch.nan
    with pytest.raises(NotFinite):
        policy.save_checkpoint(tmp_path, 2)
    assert policy.load_checkpoint(tmp_path, optimizer=None, scheduler=None) == 1


def test_loading_refuses_another_model_or_other_objects(tmp_path):
    policy = tiny(*LORA)
    head = torch.nn.Linear(2, 2)
    policy.get_optimizer()
    policy.save_checkpoint(tmp_path, 1, head=head)
    for other, objects, message in [
        (policy, {}, "it has the state of head"),
        (policy, {"head": head, "tail": head}, "no state of tail"),
        (tiny(), {"head": head}, "peft_scheme=lora"),
        (tiny(*LORA, seed=1), {"head": head}, "give their own base model"),
        (tiny(*LORA, precision="bf16"), {"head": head}, "same precision"),
        (tiny(*LORA, optimizer_name="distributed"), {"head": head}, "AdamW with .* not ShardedAdam"),
    ]:
        with pytest.raises(ConfigError, match=message):
            other.load_checkpoint(tmp_path, **objects)
    with pytest.raises(ConfigError, match="give the folder that holds it"):
        policy.load_checkpoint(tmp_path / "step_1")
    for file in (max(tmp_path.rglob("*.distcp"), key=lambda path: path.stat().st_size), tmp_path / "step_1/loop.pt"):
        file.write_bytes(file.read_bytes()[:100])
        with pytest.raises(ConfigError, match="damaged"):
            policy.load_checkpoint(tmp_path, head=head)


@pytest.mark.parametrize("kind", ["whole", "merged", "adapters"])
def test_transformers_computes_the_same_as_the_exported_policy(tmp_path, kind):
    policy = tiny(*(LORA if kind != "whole" else ()), folder=tmp_path / "base")
    (tmp_path / "base/model.nemo").unlink()
    batch = random_batch()
    for _ in range(2):  # the second export replaces the first
        update(policy, policy.get_optimizer())
        policy.save_pretrained(tmp_path / "out", merge_adapters=kind != "adapters")
    is_adapter = kind == "adapters"
    model = plain.with_adapters(tmp_path / "base", tmp_path / "out") if is_adapter else plain.load(tmp_path / "out")
    expected = plain.token_logprobs(model, batch).float()
    torch.testing.assert_close(policy.token_logprobs(batch), expected, atol=2e-5, rtol=0)
    assert is_adapter or AutoTokenizer.from_pretrained(tmp_path / "out").chat_template
    assert {path.name for path in tmp_path.iterdir()} == {"base", "out", ".out.outputs.json"}


def test_an_export_is_refused_if_a_hook_may_use_an_added_parameter(tmp_path):
    policy = tiny(model_class=Balance)
    with policy.model.embedding.register_forward_hook(lambda module, inputs, output: output + policy.log_z):
        with pytest.raises(ConfigError, match="neither the policy's hooks nor log_z"):
            policy.save_pretrained(tmp_path / "out")
        assert not (tmp_path / "out").exists()
    policy.save_pretrained(tmp_path / "out")


def add_adapters(policy):
    peft = {"peft_scheme": "lora", "lora_tuning": policy.cfg.peft.lora_tuning}
    policy.add_adapter(LoraPEFTConfig(OmegaConf.merge(policy.cfg, {"peft": peft})))


def test_adapters_on_a_trained_model_need_that_model_in_a_file(tmp_path):
    policy = tiny()
    update(policy, policy.get_optimizer())
    add_adapters(policy)
    with pytest.raises(ConfigError, match="in no file"):
        policy.save_checkpoint(tmp_path / "loop", 1)
    with pytest.raises(ConfigError, match="in no file"):
        policy.save_pretrained(tmp_path / "adapters", merge_adapters=False)
    policy.save_pretrained(tmp_path / "merged")


def test_adapters_neither_replace_their_base_nor_name_another(tmp_path):
    policy = tiny()
    update(policy, policy.get_optimizer())
    policy.save_checkpoint(tmp_path / "loop", 1)
    policy.save_pretrained(tmp_path / "base")
    add_adapters(policy)
    update(policy, policy.get_optimizer())
    with pytest.raises(ConfigError, match="has the base model"):
        policy.save_checkpoint(tmp_path / "loop", 2)
    policy.save_checkpoint(tmp_path / "second_loop", 2)
    for each in (policy, load_policy(tmp_path / "base", *LORA)):
        with pytest.raises(ConfigError, match="is the base model"):
            each.save_pretrained(tmp_path / "base")
    policy.save_pretrained(tmp_path / "adapters", merge_adapters=False)
    assert json.loads((tmp_path / "adapters/adapter_config.json").read_text())["base_model_name_or_path"] is None


def test_an_export_replaces_no_file_of_the_users(tmp_path):
    policy = tiny(folder=tmp_path / "base")
    with pytest.raises(ConfigError, match="base exists"):
        policy.save_pretrained(tmp_path / "base")
    with pytest.raises(ConfigError, match="has none"):
        policy.save_pretrained(tmp_path / "out", merge_adapters=False)
    policy.save_pretrained(tmp_path / "out")
    with pytest.raises(ConfigError, match="load_policy loads a model"):
        policy.load_checkpoint(tmp_path / "out")
    (tmp_path / "out/config.json").write_text("{}")
    with pytest.raises(ConfigError, match="has changed since"):
        policy.save_pretrained(tmp_path / "out")


def test_a_script_may_save_its_tokenizer_into_the_same_folder(tmp_path):
    policy = tiny(folder=tmp_path / "base")
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "base")
    tokenizer.chat_template = "{{ messages[0].content }}"
    folder = tmp_path / "out"
    policy.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    for _ in range(2):
        earlier = (folder / "model.safetensors").read_bytes()
        update(policy, policy.get_optimizer())
        policy.save_pretrained(folder)
        assert (folder / "model.safetensors").read_bytes() != earlier
        assert AutoTokenizer.from_pretrained(folder).chat_template == tokenizer.chat_template
    (tmp_path / "other.jinja").write_text("{{ messages[-1].content }}!")
    with pytest.raises(ConfigError, match=r"has your own chat_template\.jinja"):
        load_policy(tmp_path / "base", chat_template=tmp_path / "other.jinja").save_pretrained(folder)
