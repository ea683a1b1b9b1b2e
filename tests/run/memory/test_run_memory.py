"""The memory that a run is said to need, against what runs took (benchmarks/results/), and what is said of it."""

import pytest
from omegaconf import OmegaConf

from nemo_aligner.common.log import log
from nemo_aligner.errors import ConfigError
from nemo_aligner.run.memory import estimates as memory
from nemo_aligner.run.memory.estimates import GIB, memory_of_run, num_parameters
from nemo_aligner.run.memory.plan import check_room, plan_training
from nemo_aligner.run.memory.sizing import Sizing

GPT_1B = {
    "num_layers": 24, "hidden_size": 2048, "ffn_hidden_size": 8192, "num_attention_heads": 16,
    "override_vocab_size": 32_000, "activation": "gelu",
}  # fmt: skip
LLAMA_8B = {
    "num_layers": 32, "hidden_size": 4096, "ffn_hidden_size": 14_336, "num_attention_heads": 32,
    "num_query_groups": 8, "override_vocab_size": 128_256, "activation": "fast-swiglu",
    "share_embeddings_and_output_weights": False,
}  # fmt: skip
# memory_by_layers-h200.txt: the shape of Llama 3.1 8B with SmolLM2's vocabulary, with all layers or six
SMALL_VOCABULARY = {**LLAMA_8B, "override_vocab_size": 49_152}
SIX_LAYERS = {**SMALL_VOCABULARY, "num_layers": 6}
QWEN3_30B_A3B = {
    "num_layers": 48, "hidden_size": 2048, "ffn_hidden_size": 768, "num_attention_heads": 32, "kv_channels": 128,
    "num_query_groups": 4, "num_moe_experts": 128, "override_vocab_size": 151_936, "activation": "fast-swiglu",
    "share_embeddings_and_output_weights": False,
}  # fmt: skip


@pytest.fixture(autouse=True)
def on_an_h200(monkeypatch):
    monkeypatch.setattr(memory, "gpu_memory", lambda index: int(139.8 * GIB))


def run_config(model: dict, folder=".", optimizer="mcore_distributed_optim", **of_training):
    rs = {"length_params": {"max_length": 2048}, "training": {"max_tokens_per_pack": None, **of_training}}
    rs["offload_adam_states"] = True
    rs["sampling_params"] = {"use_greedy": False, "top_k": 0, "top_p": 1.0, "repetition_penalty": 1.0}
    rs["training"].setdefault("stream_adam_states", False)
    own = {"data": {"seq_length": 8192}, "micro_batch_size": 1, "peft": {"peft_scheme": "none"}, "rs": rs}
    return OmegaConf.create({
        "trainer": {"devices": 1, "num_nodes": 1, "precision": "bf16", "accelerator": "gpu"},
        "exp_manager": {"explicit_log_dir": str(folder), "create_checkpoint_callback": True},
        "model": {**model, **own, "optim": {"name": optimizer}},
    })  # fmt: skip


@pytest.mark.parametrize(
    ("model", "billions"), [(GPT_1B, 1.27), (LLAMA_8B, 8.03), (QWEN3_30B_A3B, 30.5)], ids=["gpt", "llama", "mixture"]
)
def test_parameters(model, billions):
    assert num_parameters(model) / 1e9 == pytest.approx(billions, rel=0.005)


@pytest.mark.parametrize(
    ("model", "optimizer", "num_tokens", "streams", "measured"),
    [
        (GPT_1B, "distributed_fused_adam", 6144, False, 25.7),  # train_step-h100.txt: packed, streamed
        (GPT_1B, "distributed_fused_adam", 6144, True, 13.1),
        (SIX_LAYERS, "mcore_distributed_optim", 8192, False, 35.1),  # memory_by_layers-h200.txt
    ],
)
def test_a_step_takes_what_was_measured(model, optimizer, num_tokens, streams, measured):
    needed = memory_of_run(model, Sizing.of(run_config(model, optimizer=optimizer))).in_training(num_tokens, streams)
    assert needed / GIB == pytest.approx(measured, rel=0.05)


@pytest.mark.parametrize(
    ("model", "scheme", "measured"),
    [(SMALL_VOCABULARY, "none", 129.4), (SMALL_VOCABULARY, "lora", 16.1), (SIX_LAYERS, "none", 31.0)],
)
def test_a_start_takes_what_was_measured(model, scheme, measured):
    cfg = run_config(model)
    cfg.model.peft.peft_scheme = scheme
    assert memory_of_run(model, Sizing.of(cfg)).at_least(streams=False) / GIB == pytest.approx(measured, abs=3)


@pytest.mark.parametrize(
    ("model", "of_card", "of_host"), [(SMALL_VOCABULARY, 45.9, 87.0 - 3.2), (SIX_LAYERS, 13.9, 22.7 - 2.6)]
)
def test_a_start_with_a_streamed_state_takes_what_was_measured(model, of_card, of_host):
    """whole_run-h200.txt"""
    cfg = run_config(model, stream_adam_states=True)
    needed = memory_of_run(model, Sizing.of(cfg))
    assert needed.in_training(0, streams=True) / GIB == pytest.approx(of_card, abs=2)
    assert needed.at_least(streams=True) / GIB > of_card
    assert memory.on_host(needed, Sizing.of(cfg)) / GIB == pytest.approx(of_host, abs=2)


def test_a_checkpoint_takes_what_was_measured():
    assert memory_of_run(SIX_LAYERS, Sizing.of(run_config(SIX_LAYERS))).checkpoint / GIB == pytest.approx(
        22.3, rel=0.005
    )


def test_a_lora_checkpoint_holds_only_the_adapters():
    cfg = run_config(LLAMA_8B)
    lora = {"target_modules": ["attention", "mlp_fc2"], "adapter_dim": 16, "layer_selection": [1, 32]}
    cfg.model.peft = {"peft_scheme": "lora", "lora_tuning": lora}
    in_a_layer = 16 * ((4096 + 6144) + (4096 + 4096) + (14_336 + 4096))
    assert memory_of_run(LLAMA_8B, Sizing.of(cfg)).checkpoint == 2 * in_a_layer * (2 + 12)


@pytest.fixture
def machine(monkeypatch):
    """Set the GiB of a GPU and of the host; returns the warnings."""
    warnings = []
    monkeypatch.setattr(log, "warning", warnings.append)

    def of(gpu: float, host: float = 1000):
        monkeypatch.setattr(memory, "host_memory", lambda: host * GIB)
        monkeypatch.setattr(memory, "gpu_memory", lambda index: gpu * GIB)
        return warnings

    return of


def test_what_cannot_fit_is_refused_with_what_helps(machine):
    machine(gpu=40)
    with pytest.raises(
        ConfigError, match=r"^a model of 8\.0 billion .* takes 61 GiB .*a GPU has 40; .*--lora .*, or use 2 such GPUs"
    ):
        check_room(run_config(LLAMA_8B))
    adapters = run_config(LLAMA_8B)
    adapters.model.peft.peft_scheme = "lora"
    assert machine(gpu=80) == [] and check_room(adapters) is None
    machine(gpu=10)
    with pytest.raises(ConfigError, match=r"takes 18 GiB .*use 4 such GPUs"):
        check_room(adapters)


@pytest.mark.parametrize("optimizer", ["adamw", "distributed_fused_adam", "mcore_distributed_optim"])
def test_the_settings_that_are_named_make_eight_billion_fit_in_80_gb(machine, optimizer):
    warnings, cfg = machine(gpu=74.5, host=125), run_config(LLAMA_8B, optimizer=optimizer)
    with pytest.raises(ConfigError, match="stream_adam_states=True") as refusal:
        check_room(cfg)
    cfg.merge_with_dotlist(str(refusal.value).partition("; set ")[2].split())
    check_room(cfg)
    assert warnings == []


@pytest.mark.parametrize(("gpu", "fix"), [(80, "--lora"), (180, "offload_adam_states=False")])
def test_a_host_without_room_for_the_state_is_refused(machine, gpu, fix):
    machine(gpu=gpu, host=64)
    with pytest.raises(ConfigError, match=rf"takes 90 GiB of host memory .* has 64; .*{fix}"):
        check_room(run_config(LLAMA_8B, stream_adam_states=gpu == 80))


@pytest.mark.parametrize(
    ("gpu", "scheme", "streams", "recomputes"),
    [(180, "none", False, False), (74.5, "none", True, False), (64, "none", True, True), (74.5, "lora", False, False),
     (22, "lora", False, True)],
)  # fmt: skip
def test_the_command_makes_room_only_as_far_as_needed(machine, gpu, scheme, streams, recomputes):
    warnings, cfg = machine(gpu=gpu), run_config(LLAMA_8B)
    cfg.model.peft.peft_scheme = scheme
    for key, value in plan_training(LLAMA_8B, Sizing.of(cfg), lambda key: False).items():
        OmegaConf.update(cfg, key, value)
    check_room(cfg)
    assert warnings == [] and cfg.model.rs.training.stream_adam_states == streams
    assert ("activations_checkpoint_granularity" in cfg.model) == recomputes


def test_adapters_are_not_told_to_stream_a_state_that_takes_no_room(machine):
    warnings, cfg = machine(gpu=29), run_config(LLAMA_8B)
    cfg.model.peft.peft_scheme = "lora"
    check_room(cfg)
    cfg.merge_with_dotlist(warnings.pop().partition(", set ")[2].replace("++", "").split())
    check_room(cfg)
    assert warnings == []


def test_parallel_experts_are_held_in_part_and_gathered_whole():
    cfg = run_config({**QWEN3_30B_A3B, "expert_model_parallel_size": 8})
    cfg.trainer.devices, of_experts = 8, 48 * 128 * 3 * 768 * 2048
    needed = memory_of_run(cfg.model, Sizing.of(cfg))
    assert needed.gathered == 2 * of_experts
    assert needed.held == 6 * (num_parameters(QWEN3_30B_A3B) - of_experts * 7 // 8)


def test_what_may_not_fit_is_said(machine):
    warnings = machine(gpu=140)
    check_room(run_config(LLAMA_8B))
    assert len(warnings) == 1 and warnings[0].endswith("set model.rs.training.stream_adam_states=True")
    check_room(run_config(LLAMA_8B, stream_adam_states=True))
    assert len(warnings) == 1
