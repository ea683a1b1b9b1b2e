"""Parallel layouts and their combinations match one process over gloo, from rollouts to the saved model.

Each launch of processes runs several layouts in turn, because importing NeMo takes longer than running a tiny model.
"""

import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest import mock

import pytest
import torch
from omegaconf import OmegaConf
from transformers import (
    Gemma3ForCausalLM,
    Gemma3TextConfig,
    OlmoeConfig,
    OlmoeForCausalLM,
    Qwen3Config,
    Qwen3ForCausalLM,
)

from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.models.nlp.gpt.reference import ReferenceWeights
from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support.families import MODELS
from tests.support.launch import end_layout, run_ranks
from tests.support.parallel_gradients import local_gradients, merged_gradients
from tests.support.rounding import TINY_BACKWARD, assert_only_rounding
from tests.support.tiers import by_tier, exhaustive_except
from tests.support.tiny import load_actor, prompt_batch, save_gpt2_like, save_tiny_llama
from tests.support.training_steps import ROW_LENGTHS, training_batch

PROMPTS = ["the quick brown", "one two three four five six", "a good", "kind and it ends"]
# tokens that fit into a pack, as micro-batches have one row
ROW_WIDTH = 24
CLIP_VALUE, LEARNING_RATE = 0.2, 1e-3
ERROR = 1e-5
WINDOW = "sliding_attention"


@dataclass
class Layout:
    """`model` is "llama" (tied embeddings, RoPE, RMSNorm), "gpt2" (separate output layer, learned positions, LayerNorm,
    biases; twice as many layers), "qwen3" (normalized heads, biases in attention alone, a window, scaled RoPE, a
    vocabulary that needs padding), "gemma3" (norms on both sides, layers that differ in window and RoPE, soft caps) or
    "olmoe" (experts, norms of all heads together), or one of `RECENT` as in tests/support/families.py."""

    model: str
    tp: int = 1
    pp: int = 1
    overrides: dict = field(default_factory=dict)

    def load(self, archives: dict[str, str], world_size: int):
        from megatron.core import parallel_state
        from nemo.utils import AppState

        virtual = self.overrides.get("virtual_pipeline_model_parallel_size")
        experts = {key: self.overrides.get(key, 1) for key in EP}
        parallel_state.initialize_model_parallel(self.tp, self.pp, virtual, **experts)
        AppState().data_parallel_rank = parallel_state.get_data_parallel_rank()  # as NeMo does when creating groups
        return load_actor(
            archives[self.model], world_size, rs={"training.max_tokens_per_pack": ROW_WIDTH},
            tensor_model_parallel_size=self.tp, pipeline_model_parallel_size=self.pp,
            micro_batch_size=1, global_batch_size=len(ROW_LENGTHS), **self.overrides,
        )  # fmt: skip


VPP = {"virtual_pipeline_model_parallel_size": 2}
EP = {"expert_model_parallel_size": 2}
SP = {"sequence_parallel": True}
FULL = {"activations_checkpoint_granularity": "full", "activations_checkpoint_num_layers": 1}
UNIFORM, BLOCK = ({**FULL, "activations_checkpoint_method": method} for method in ("uniform", "block"))
SELECTIVE = {"activations_checkpoint_granularity": "selective"}
RECENT = {
    "qwen3_5_moe": {"layer_types": ["linear_attention"] * 3 + ["full_attention"], "attention_bias": True},
    "nemotron_h": {"moe_latent_size": 32},
    "gpt_oss": {"num_hidden_layers": 2},
    "ministral3": {"num_hidden_layers": 2},
    "gemma4_small": {"num_hidden_layers": 8},
    "gemma4_moe": {"num_hidden_layers": 2},
    "lfm3": {"conv_bias": True},
    "granite4": {"num_hidden_layers": 2, "tie_word_embeddings": False},
    "granite4_mamba": {"num_hidden_layers": 2},
    "granite4_moe": {"num_hidden_layers": 2},
}
CONFIGS = {
    "qwen3": {
        "model_class": Qwen3ForCausalLM, "config_class": Qwen3Config, "head_dim": 32, "attention_bias": True,
        "use_sliding_window": True, "sliding_window": 6, "max_window_layers": 0, "vocab_size": 385,
        "tie_word_embeddings": False,
        "rope_scaling": {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 8},
    },
    "gemma3": {
        "model_class": Gemma3ForCausalLM, "config_class": Gemma3TextConfig, "head_dim": 32, "initializer_range": 0.05,
        "sliding_window": 6, "layer_types": [WINDOW, WINDOW, "full_attention", "full_attention"],
        "query_pre_attn_scalar": 20, "attn_logit_softcapping": 9.0, "final_logit_softcapping": 50.0,
    },
    "olmoe": {
        "model_class": OlmoeForCausalLM, "config_class": OlmoeConfig, "num_experts": 8, "num_experts_per_tok": 3,
        "pad_token_id": 0,
    },
    **{name: {**MODELS[name], **more} for name, more in RECENT.items()},
}  # fmt: skip
OF_TWO = {
    "TP=2": Layout("llama", tp=2),
    "TP=2 SP": Layout("llama", tp=2, overrides=SP),
    "PP=2": Layout("llama", pp=2),
    "DP=2": Layout("llama"),
    "PP=2 VPP=2": Layout("llama", pp=2, overrides=VPP),
    "Qwen3, TP=2": Layout("qwen3", tp=2),
    "Qwen3, TP=2 SP": Layout("qwen3", tp=2, overrides=SP),
    "Qwen3, PP=2": Layout("qwen3", pp=2),
    "Gemma 3, TP=2": Layout("gemma3", tp=2),
    "Gemma 3, TP=2 SP": Layout("gemma3", tp=2, overrides=SP),
    "Gemma 3, PP=2": Layout("gemma3", pp=2),
    "OLMoE, TP=2": Layout("olmoe", tp=2),
    "OLMoE, TP=2 SP": Layout("olmoe", tp=2, overrides=SP),
    "OLMoE, PP=2": Layout("olmoe", pp=2),
    "OLMoE, EP=2": Layout("olmoe", overrides=EP),
    "Qwen3.5, TP=2": Layout("qwen3_5_moe", tp=2),
    "Qwen3.5, TP=2 SP": Layout("qwen3_5_moe", tp=2, overrides={**SP, **SELECTIVE}),
    "Qwen3.5, PP=2 VPP=2": Layout("qwen3_5_moe", pp=2, overrides={**VPP, **UNIFORM}),
    "Nemotron-H, TP=2": Layout("nemotron_h", tp=2),
    "Nemotron-H, TP=2 SP": Layout("nemotron_h", tp=2, overrides=SP),
    "Nemotron-H, PP=2": Layout("nemotron_h", pp=2),
    "gpt-oss, TP=2": Layout("gpt_oss", tp=2),
    "gpt-oss, TP=2 SP": Layout("gpt_oss", tp=2, overrides=SP),
    "gpt-oss, PP=2": Layout("gpt_oss", pp=2),
    "gpt-oss, EP=2": Layout("gpt_oss", overrides=EP),
    "Ministral 3, TP=2": Layout("ministral3", tp=2),
    "Gemma 4 small, TP=2": Layout("gemma4_small", tp=2, overrides=BLOCK),
    "Gemma 4 small, TP=2 SP": Layout("gemma4_small", tp=2, overrides={**SP, **SELECTIVE}),
    "Gemma 4 small, PP=2": Layout("gemma4_small", pp=2, overrides=UNIFORM),
    "Gemma 4 small, DP=2": Layout("gemma4_small", overrides={**UNIFORM, "activations_checkpoint_num_layers": 2}),
    "Gemma 4 MoE, TP=2": Layout("gemma4_moe", tp=2),
    "Gemma 4 MoE, TP=2 SP": Layout("gemma4_moe", tp=2, overrides=SP),
    "Gemma 4 MoE, PP=2": Layout("gemma4_moe", pp=2),
    "Gemma 4 MoE, EP=2": Layout("gemma4_moe", overrides=EP),
    "LFM3, TP=2": Layout("lfm3", tp=2),
    "LFM3, TP=2 SP": Layout("lfm3", tp=2, overrides=SP),
    "LFM3, PP=2 VPP=2": Layout("lfm3", pp=2, overrides=VPP),
    "Granite 4.0, TP=2 SP": Layout("granite4", tp=2, overrides=SP),
    "Granite 4.0 H, PP=2": Layout("granite4_mamba", pp=2, overrides=UNIFORM),
    "Granite 4.0 H MoE, TP=2": Layout("granite4_moe", tp=2),
    "Granite 4.0 H MoE, PP=2": Layout("granite4_moe", pp=2),
    "Granite 4.0 H MoE, EP=2": Layout("granite4_moe", overrides=EP),
}
QUICK = "TP=2", "PP=2", "DP=2"
SLOW = "Gemma 3, TP=2 SP", "OLMoE, EP=2"
OF_FOUR = {
    "PP=4": Layout("llama", pp=4),
    "PP=4 VPP=2": Layout("gpt2", pp=4, overrides={**VPP, **BLOCK}),
    "TP=2 PP=2": Layout("llama", tp=2, pp=2, overrides=UNIFORM),
    "TP=2 DP=2": Layout("gpt2", tp=2, overrides=SELECTIVE),
    "TP=2 SP DP=2": Layout("gpt2", tp=2, overrides=SP),
    "TP=2 SP PP=2 VPP=2": Layout("gpt2", tp=2, pp=2, overrides={**SP, **VPP, **UNIFORM}),
    "PP=2 VPP=2 DP=2": Layout("llama", pp=2, overrides={**VPP, **SELECTIVE}),
    "Gemma 3, TP=2 PP=2 VPP=2": Layout("gemma3", tp=2, pp=2, overrides={**VPP, **UNIFORM}),
    "Gemma 4 small, TP=2 SP PP=2": Layout("gemma4_small", tp=2, pp=2, overrides=SP),
    "OLMoE, TP=2 SP EP=2": Layout("olmoe", tp=2, overrides={**SP, **EP}),
    "OLMoE, PP=2 EP=2": Layout("olmoe", pp=2, overrides={**EP, **UNIFORM}),
}


def run_layouts(rank: int, archives: dict[str, str], folder: str, world_size: int, layouts: dict[str, Layout]) -> dict:
    """Name of each layout -> this rank's outcome."""

    outcomes = {}
    for name, layout in layouts.items():
        outcomes[name] = run_layout(layout.load(archives, world_size), f"{folder}/{name}.nemo")
        end_layout()
    return outcomes


def run_layout(model, save_path: str) -> dict:
    """Rollouts, losses and gradients over fixed rows, and one step of AdamW, after which the model is saved."""
    from megatron.core import parallel_state, tensor_parallel
    from megatron.core.num_microbatches_calculator import get_num_microbatches

    from nemo_aligner.layers.packing import rows_of
    from nemo_aligner.optim.gradients import clip_gradients

    dp_rank, dp_size = parallel_state.get_data_parallel_rank(), parallel_state.get_data_parallel_world_size()
    before = settings(model)
    model.prepare_for_inference()
    with pytest.raises(ValueError, match="an empty prompt"):
        model.infer(prompt_batch([[]], model.tokenizer.eos_id, max_length=16))
    model.prepare_for_inference()
    during = settings(model)
    rows = [model.tokenizer.text_to_ids(prompt) for prompt in PROMPTS]
    rollouts = model.infer(prompt_batch(rows, model.tokenizer.eos_id, max_length=16))
    model._sampling_params["use_greedy"] = False
    batch = prompt_batch(rows, model.tokenizer.eos_id, max_length=16)
    with_ids = model.infer({**batch, "rollout_id": torch.arange(8).reshape(4, 2)})
    model.seed_sampling()
    without_ids = model.infer(batch)
    model._sampling_params["use_greedy"] = True
    by_engine = model.sampler.generator._engine is not None
    model.finish_inference()
    after = settings(model)

    recompute = mock.patch.object(tensor_parallel, "checkpoint", wraps=tensor_parallel.checkpoint)
    batch = training_batch(model, dp_rank, dp_size)
    model.prepare_for_training()
    model.setup_optimizer_param_groups()
    # eps exceeds the rounding errors of gradients; the gradients of key biases consist of nothing else
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE, eps=1e-6)
    validation_loss, _ = model.get_loss_and_metrics(batch, forward_only=True)
    reference, rows_of_replica = ReferenceWeights(model.parameters()), uneven_rollouts(dp_rank, dp_size)
    logprobs = model.response_logprobs(list(rows_of_replica.values()))
    padded_loss, padded_gradients = padded_step(model, batch)
    model.prepare_for_training_step()
    with recompute as recomputed:
        loss, metrics = model.get_loss_and_metrics(batch, forward_only=False)
    model.finish_training_step()
    gradients = local_gradients(model)
    padded_errors = {name: relative_error(padded_gradients[name], gradient) for name, gradient in gradients.items()}
    gradients = {name: gradient.tolist() for name, gradient in gradients.items()}
    grad_norm = clip_gradients(model, CLIP_VALUE)
    clipped_norm = clip_gradients(model, CLIP_VALUE)
    optimizer.step()
    with reference.in_use():
        with_packs, model.packed_passes.settings = (
            model.packed_passes.settings,
            replace(model.packed_passes.settings, packing=False, max_tokens_per_pack=None),
        )
        padded_logprobs = model.response_logprobs(list(rows_of_replica.values()))
        model.packed_passes.settings = with_packs
    model.save_to(save_path)
    model.prepare_for_inference()
    trained_rollouts = model.infer(prompt_batch(rows, model.tokenizer.eos_id, max_length=16))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(torch.nan)
    with pytest.raises(FloatingPointError) as error:
        model.infer(prompt_batch(rows, model.tokenizer.eos_id, max_length=16))
    model.finish_inference()
    assert metrics == {"loss": loss}
    return {
        "numbers": [loss, validation_loss, grad_norm, clipped_norm],
        "gradients": gradients,
        "logprobs": [dict(zip(rows_of_replica, each, strict=True)) for each in (logprobs, padded_logprobs)],
        "padded_loss": padded_loss,
        "padded_errors": padded_errors,
        "is_packing": model.packed_passes.is_enabled(),
        "num_packs": (dp_rank, len(model.packed_passes.pack(rows_of(batch), ROW_WIDTH, get_num_microbatches()))),
        "tp_rank": parallel_state.get_tensor_model_parallel_rank(),
        "by_engine": by_engine,
        "rollouts": {key: value.tolist() for key, value in rollouts.items()},
        "trained_rollouts": {key: value.tolist() for key, value in trained_rollouts.items()},
        "sampled": with_ids["response_tokens"].tolist(),
        "sampled_without_ids": (dp_rank, without_ids["response_tokens"].tolist()),
        "width": batch["response_tokens"].size(1),
        "changed_by_inference": [key for key, value in before.items() if key not in after or after[key] != value],
        "on_in_training": training_only(before),
        "on_in_inference": training_only(during),
        "recomputes": recomputed.call_count > 0,
        "error_of_nan": str(error.value),
    }


def uneven_rollouts(dp_rank: int, dp_size: int) -> dict:
    """By number, this replica's share of more rollouts than a global batch has; the second replica has one fewer."""
    tokens = torch.randint(1, 300, (9, 24), generator=torch.Generator().manual_seed(6))
    rows = enumerate([*ROW_LENGTHS, (2, 1)])
    rollouts = {
        n: Rollout(Prompt(tokens[n, :first]), tokens[n, first : first + new], False) for n, (first, new) in rows
    }
    return {number: each for number, each in rollouts.items() if number % dp_size == dp_rank}


def padded_step(model, batch) -> tuple[float, dict[str, torch.Tensor]]:
    """Loss and gradients of this rank on padded rows; clears the gradients afterwards."""
    packed, model.packed_passes.settings = (
        model.packed_passes.settings,
        replace(model.packed_passes.settings, packing=False, max_tokens_per_pack=None),
    )
    model.prepare_for_training_step()
    loss, _ = model.get_loss_and_metrics(batch, forward_only=False)
    model.finish_training_step()
    gradients = {name: gradient.clone() for name, gradient in local_gradients(model).items()}
    model.zero_grad()
    model.packed_passes.settings = packed
    return loss, gradients


def settings(model) -> dict[str, object]:
    """Every plain value in the model's config, in Megatron's configs and in the modules."""
    from megatron.core import ModelParallelConfig

    owners = {"cfg": OmegaConf.to_container(model.cfg), "parallel": vars(model.model_parallel_config)}
    for number, chunk in enumerate(model.get_model_module_list()):
        for name, module in chunk.named_modules():
            owners[f"{number}.{name}"] = vars(module)
            if isinstance(getattr(module, "config", None), ModelParallelConfig):
                owners[f"{number}.{name}.config"] = vars(module.config)
    return {
        f"{owner}:{key}": value
        for owner, values in owners.items()
        for key, value in values.items()
        if isinstance(value, (bool, int, float, str, type(None))) and key != "input_tensor"  # an activation
    }


def training_only(values: dict[str, object]) -> set[str]:
    """The switches among `settings` that must be off during inference but are on."""
    found = set()
    for path, value in values.items():
        key = path.split(":")[-1]
        is_switch = key in ("sequence_parallel", "reduce_scatter_embeddings", "checkpoint_core_attention", "training")
        if value and (is_switch or "recompute_" in key or key.startswith("activations_checkpoint_")):
            found.add(key)
    return found


def saved_weights(path: Path) -> dict[str, torch.Tensor]:
    """Parameters of an archive restored in one process."""
    one = {"tensor_model_parallel_size": 1, "pipeline_model_parallel_size": 1, **dict.fromkeys(VPP), **SP}
    model = load_actor(path, **{**one, "sequence_parallel": False})
    return {name: value.detach().clone() for name, value in model.named_parameters()}


@pytest.fixture(scope="module")
def archives(tiny_hf, tiny_nemo, tmp_path_factory, chosen):
    folder = tmp_path_factory.mktemp("layouts")

    def archive(model: str) -> Path:
        if model == "gpt2":
            return save_gpt2_like(
                tiny_hf, folder / "gpt2.nemo", num_layers=8, encoder_seq_length=64, max_position_embeddings=64,
                share_embeddings_and_output_weights=False,
            )  # fmt: skip
        if model == "llama":
            return tiny_nemo
        return convert_on_cpu(save_tiny_llama(folder / model, **CONFIGS[model]), folder / f"{model}.nemo")

    models = {layout.model for layouts in chosen.values() for layout in layouts.values()}
    return {model: str(archive(model)) for model in sorted(models)}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("saved")


@pytest.fixture(scope="module")
def chosen(request):
    """Number of processes -> the layouts of the tests that pytest has selected."""
    names = {item.callspec.params["name"] for item in request.session.items if item.path == request.path}
    return {size: {name: of[name] for name in of if name in names} for size, of in ((2, OF_TWO), (4, OF_FOUR))}


@pytest.fixture(scope="module")
def of_one(archives, folder, chosen):
    alone = {layout.model: Layout(layout.model) for layouts in chosen.values() for layout in layouts.values()}
    (outcomes,) = run_ranks(run_layouts, 1, archives, str(folder), 1, alone)
    return {model: (outcome, saved_weights(folder / f"{model}.nemo")) for model, outcome in outcomes.items()}


@pytest.fixture(scope="module")
def of_two(archives, folder, chosen):
    return run_ranks(run_layouts, 2, archives, str(folder), 2, chosen[2])


@pytest.fixture(scope="module")
def of_four(archives, folder, chosen):
    return run_ranks(run_layouts, 4, archives, str(folder), 4, chosen[4])


@pytest.mark.timeout(3000)  # the first case waits for all selected layouts, of which the exhaustive tier has about 30
@pytest.mark.parametrize("name", by_tier(OF_TWO, QUICK, SLOW))
def test_two_processes_equal_one(of_one, of_two, folder, name):
    check(OF_TWO[name], [outcomes[name] for outcomes in of_two], of_one, folder / f"{name}.nemo")


@pytest.mark.slow
@pytest.mark.parametrize("name", exhaustive_except(OF_FOUR, "TP=2 SP PP=2 VPP=2"))
def test_four_processes_equal_one(of_one, of_four, folder, name):
    check(OF_FOUR[name], [outcomes[name] for outcomes in of_four], of_one, folder / f"{name}.nemo")


def check(layout: Layout, outcomes: list[dict], of_one: dict, archive: Path) -> None:
    expected, expected_weights = of_one[layout.model]
    # the gradient of a decay rate is a sum of large terms that nearly cancel
    cancellation = 10 if layout.model in ("qwen3_5_moe", "nemotron_h", "granite4_mamba", "granite4_moe") else 1
    limit = cancellation * ERROR
    expected_gradients = {name: torch.tensor(gradient) for name, gradient in expected["gradients"].items()}
    gradients = merged_gradients(outcomes, expected_gradients)
    assert gradients.keys() == expected_gradients.keys()
    for name, gradient in expected_gradients.items():
        assert_only_rounding(gradients[name], gradient, cancellation * TINY_BACKWARD, name)
    assert expected["numbers"][2] > CLIP_VALUE and expected["numbers"][3] == pytest.approx(CLIP_VALUE, rel=ERROR)
    for outcome in outcomes:
        assert outcome["numbers"] == pytest.approx(expected["numbers"], rel=ERROR)
        assert outcome["is_packing"]
        for logprobs in outcome["logprobs"]:  # on packs, and after the update on padded rows with the reference weights
            assert logprobs == pytest.approx({row: expected["logprobs"][0][row] for row in logprobs}, rel=ERROR)
        assert outcome["padded_loss"] == pytest.approx(outcome["numbers"][0], rel=ERROR)
        assert all(error <= limit for error in outcome["padded_errors"].values()), outcome["padded_errors"]
        assert outcome["by_engine"]
        assert outcome["rollouts"] == expected["rollouts"]
        assert outcome["trained_rollouts"] == expected["trained_rollouts"]
        assert re.search(r"token 1 of a response to '.*' are NaN or infinite", outcome["error_of_nan"])
        check_switches(layout.overrides, outcome)
    check_num_packs(layout, outcomes)
    assert expected["trained_rollouts"] != expected["rollouts"]
    check_sampling(outcomes, expected)
    weights = saved_weights(archive)
    for name, weight in expected_weights.items():
        assert relative_error(weights[name], weight) <= limit, name


def check_num_packs(layout: Layout, outcomes: list[dict]) -> None:
    """Without pipeline stages, each replica has its own number of packs."""
    of_replica = dict(outcome["num_packs"] for outcome in outcomes)
    assert all(of_replica[dp_rank] == num_packs for dp_rank, num_packs in (o["num_packs"] for o in outcomes))
    if layout.pp > 1:
        assert set(of_replica.values()) == {len(ROW_LENGTHS) // len(of_replica)}
    elif "expert_model_parallel_size" in layout.overrides:
        assert of_replica == {0: 4, 1: 4}
    else:
        assert of_replica == ({0: 7} if len(of_replica) == 1 else {0: 4, 1: 3})


def check_sampling(outcomes: list[dict], expected: dict) -> None:
    """A rollout's id determines what is drawn; rollouts without ids agree within a replica but not between replicas."""
    assert all(outcome["sampled"] == expected["sampled"] for outcome in outcomes)
    of_replica = {}
    for dp_rank, tokens in (outcome["sampled_without_ids"] for outcome in outcomes):
        assert of_replica.setdefault(dp_rank, tokens) == tokens
    assert of_replica[0] == expected["sampled_without_ids"][1]
    assert len({str(tokens) for tokens in of_replica.values()}) == len(of_replica)


def check_switches(overrides: dict, outcome: dict) -> None:
    granularity = overrides.get("activations_checkpoint_granularity")
    assert outcome["width"] == (24 if "sequence_parallel" in overrides else 23)
    assert outcome["changed_by_inference"] == [] and outcome["on_in_inference"] == set()
    assert outcome["recomputes"] == (granularity is not None)
    assert ("sequence_parallel" in outcome["on_in_training"]) == ("sequence_parallel" in overrides)
    assert ("recompute_granularity" in outcome["on_in_training"]) == (granularity is not None)
    assert ("checkpoint_core_attention" in outcome["on_in_training"]) == (granularity == "selective")
    assert "training" in outcome["on_in_training"]


def relative_error(actual: torch.Tensor, expected: torch.Tensor) -> float:
    return ((actual - expected).norm() / expected.norm().clamp(min=1e-30)).item()  # an unused expert's gradient is 0
