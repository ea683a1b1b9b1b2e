"""Each family of models, with the quirks of published configs, against transformers' own class on the same weights.

The engine generates, and fused layers train: nothing falls back to a slower path. Legend: B prompts, S padded width.
"""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from nemo.collections.nlp.modules.common.megatron.utils import openai_gelu
from safetensors.torch import load_file
from torch.nn import functional as F
from transformers import (
    CONFIG_MAPPING,
    MODEL_FOR_CAUSAL_LM_MAPPING,
    AutoModelForCausalLM,
    Gemma3Config,
    Gemma3ForConditionalGeneration,
    LlamaConfig,
    Mistral3Config,
    Mistral3ForConditionalGeneration,
    Phi3Config,
)
from transformers.models.phi3.modeling_phi3 import Phi3RotaryEmbedding

from nemo_aligner.convert.config_values import ROPE_KEYS, flat_values
from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.convert.fused_experts import unfused, with_published_root
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.convert.name_map import turned
from nemo_aligner.convert.nemo_to_hf import export
from nemo_aligner.convert.tensor_map import TensorMap
from nemo_aligner.layers import attend
from nemo_aligner.layers.config import GPTConfig, check_longest, rotary_frequencies
from nemo_aligner.layers.spec import fuses_all_layers
from nemo_aligner.layers.weights import unsupported_by_engine
from tests.support.rounding import TINY_BACKWARD, TINY_FORWARD, assert_only_rounding
from tests.support.tiers import slow_except
from tests.support.tiny import convert_on_cpu, load_actor, prompt_batch, save_tiny_llama, save_tokenizer


def family(model_type: str) -> dict:
    config_class = CONFIG_MAPPING[model_type]
    return {"config_class": config_class, "model_class": MODEL_FOR_CAUSAL_LM_MAPPING[config_class]}


LLAMA, MISTRAL, QWEN_2, QWEN_3 = map(family, ("llama", "mistral", "qwen2", "qwen3"))
LAYERS = ["sliding_attention", "full_attention"]
EXPERTS = {"num_experts": 8, "num_experts_per_tok": 3}
GEMMA_2, GEMMA_3, PHI = map(family, ("gemma2", "gemma3_text", "phi3"))
LLAMA_3_SCALING = {
    "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
    "original_max_position_embeddings": 32,
}  # fmt: skip
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32}
QWEN_3_5 = {
    "head_dim": 32, "linear_num_key_heads": 2, "linear_num_value_heads": 4, "linear_key_head_dim": 16,
    "linear_value_head_dim": 24, "layer_types": ["linear_attention", "full_attention"], "initializer_range": 0.1,
    "rope_parameters": {
        "rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.25, "mrope_section": [2, 1, 1],
        "mrope_interleaved": True,
    },
}  # fmt: skip
NEMOTRON_H = {
    **family("nemotron_h"), "head_dim": 16, "mamba_num_heads": 6, "mamba_head_dim": 8, "n_groups": 2,
    "ssm_state_size": 16, "chunk_size": 16, "tie_word_embeddings": False, "initializer_range": 0.1,
    "n_routed_experts": 8, "num_experts_per_tok": 3, "moe_intermediate_size": 40, "routed_scaling_factor": 2.5,
    "moe_shared_expert_intermediate_size": 48,
}  # fmt: skip
MODELS = {
    "llama_3": {**LLAMA, "tie_word_embeddings": False, "rope_theta": 500000.0},
    "llama_3.1": {**LLAMA, "rope_theta": 500000.0, "rope_scaling": LLAMA_3_SCALING},
    "llama_linear": {**LLAMA, "rope_scaling": {"rope_type": "linear", "factor": 4.0}, "vocab_size": 385},
    "llama_yarn": {**LLAMA, "rope_scaling": YARN, "attention_bias": True},
    "llama_mlp_bias": {**LLAMA, "mlp_bias": True, "num_key_value_heads": 4},
    "mistral_window": {**MISTRAL, "sliding_window": 10, "tie_word_embeddings": False},
    "mistral_nemo": {**MISTRAL, "sliding_window": None, "head_dim": 24},
    "qwen2": {**QWEN_2, "sliding_window": 10, "rms_norm_eps": 1e-6, "num_key_value_heads": 1},
    "qwen2_window": {**QWEN_2, "use_sliding_window": True, "sliding_window": 10, "max_window_layers": 0},
    "qwen3": {**QWEN_3, "head_dim": 32, "tie_word_embeddings": False},
    "qwen3_yarn_bias": {**QWEN_3, "head_dim": 16, "rope_scaling": YARN, "attention_bias": True},
    "qwen3_some_windows": {
        **QWEN_3,
        "head_dim": 16,
        "use_sliding_window": True,
        "sliding_window": 10,
        "max_window_layers": 1,
    },
    "gemma": {**family("gemma"), "head_dim": 32, "num_key_value_heads": 1},
    "gemma2": {
        **GEMMA_2,
        "head_dim": 24,
        "query_pre_attn_scalar": 20,
        "sliding_window": 10,
        "attn_logit_softcapping": 2.0,
        "final_logit_softcapping": 3.0,
    },
    "gemma3": {
        **GEMMA_3,
        "head_dim": 32,
        "query_pre_attn_scalar": 20,
        "sliding_window": 10,
        "rope_theta": 1e6,
        "layer_types": ["sliding_attention", "full_attention"],
        "rope_scaling": {"rope_type": "linear", "factor": 8.0},
    },
    "phi3": {**PHI, "sliding_window": 10, "pad_token_id": 0},
    "phi4_mini": {
        **PHI,
        "hidden_size": 128,
        "partial_rotary_factor": 0.75,
        "pad_token_id": 0,
        "original_max_position_embeddings": 32,
        "rope_scaling": {
            "type": "longrope",
            "short_factor": [1.0 + i / 8 for i in range(12)],
            "long_factor": [2.0 + i for i in range(12)],
        },
    },
    "olmo2": {**family("olmo2"), "attention_bias": True, "pad_token_id": 0},
    "granite": {
        **family("granite"),
        "embedding_multiplier": 3.0,
        "attention_multiplier": 0.3,
        "residual_multiplier": 0.4,
        "logits_scaling": 2.0,
        "mlp_bias": True,
    },
    "olmo3": {
        **family("olmo3"),
        "sliding_window": 10,
        "rope_theta": 5e5,
        "rope_scaling": YARN,
        "layer_types": LAYERS,
        "pad_token_id": 0,
    },
    "exaone4": {**family("exaone4"), "sliding_window": 10, "layer_types": LAYERS, "sliding_window_pattern": 2},
    "mixtral": {**family("mixtral"), "num_local_experts": 4, "num_experts_per_tok": 2, "pad_token_id": 0},
    "qwen3_moe": {
        **family("qwen3_moe"),
        **EXPERTS,
        "norm_topk_prob": True,
        "moe_intermediate_size": 40,
        "head_dim": 24,
    },
    "olmoe": {**family("olmoe"), **EXPERTS, "pad_token_id": 0},
    "gpt2": family("gpt2"),
    "gpt2_other": {**family("gpt2"), "n_inner": 96, "activation_function": "gelu", "tie_word_embeddings": False},
    "smollm3": {**family("smollm3"), "no_rope_layers": [1, 0], "pad_token_id": 0},
    "ministral3": {
        **family("ministral3"),
        "head_dim": 16,
        "pad_token_id": 0,
        "rope_parameters": {
            **YARN,
            "original_max_position_embeddings": 16,
            "factor": 8.0,
            "rope_theta": 1e6,
            "mscale": 1.0,
            "mscale_all_dim": 1.0,
            "llama_4_scaling_beta": 0.1,
        },
    },
    "qwen3_5": {**family("qwen3_5_text"), **QWEN_3_5, "attention_bias": True},
    "qwen3_5_moe": {
        **family("qwen3_5_moe_text"),
        **QWEN_3_5,
        **EXPERTS,
        "moe_intermediate_size": 40,
        "shared_expert_intermediate_size": 48,
        "tie_word_embeddings": False,
    },
    "nemotron_h": {**NEMOTRON_H, "hybrid_override_pattern": "M-*E", "n_group": 4, "topk_group": 2},
    "nemotron_h_latent": {
        **NEMOTRON_H,
        "hybrid_override_pattern": "ME*M",
        "moe_latent_size": 32,
        "norm_topk_prob": False,
        "use_conv_bias": False,
    },
    "gpt_oss": {
        **family("gpt_oss"),
        "head_dim": 16,
        "sliding_window": 10,
        "num_local_experts": 8,
        "num_experts_per_tok": 3,
        "intermediate_size": 32,
        "swiglu_limit": 2.0,
        "initializer_range": 0.1,
        "tie_word_embeddings": False,
        "rope_scaling": {**YARN, "truncate": False},
    },
}
NUM_PROMPTS, NUM_NEW_TOKENS = 32, 48
# Together these have every kind of sublayer.
QUICK = "llama_3", "qwen3_some_windows", "gemma2", "olmoe", "gpt2", "qwen3_5_moe", "nemotron_h", "gpt_oss"


@pytest.fixture(scope="module", params=slow_except(MODELS, *QUICK))
def converted(request, tmp_path_factory):
    return convert_tiny(request.param, tmp_path_factory.mktemp(request.param))


def convert_tiny(name: str, folder: Path):
    """The folder that transformers wrote and the archive; transformers' model; the actor restored from the archive."""
    model = MODELS[name]
    save_tiny_llama(folder / "hf", num_hidden_layers=len(model.get("hybrid_override_pattern", "..")), **model)
    convert_on_cpu(folder / "hf", folder / "model.nemo")
    rs = {"length_params.max_length": NUM_NEW_TOKENS}
    actor = load_actor(folder / "model.nemo", rs=rs, micro_batch_size=2, global_batch_size=4)
    reference = AutoModelForCausalLM.from_pretrained(folder / "hf", attn_implementation="eager")  # has soft caps
    for layer in reference.model.layers if "swiglu_limit" in model else ():
        layer.mlp.experts.limit = model["swiglu_limit"]  # transformers 5.17 ignores the config
    return folder, reference.eval(), actor


def test_the_documentation_lists_the_families():
    text = (Path(__file__).parents[2] / "docs/models.md").read_text(encoding="utf-8")
    rows = [f"| `{family.model_type}` | {family.models} |\n" for family in FAMILIES.values()]
    assert "| --- | --- |\n" + "".join(rows) + "\n" in text


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(attend, "MOST_SCORES", 4 * 64 * 9)  # of attention with a soft cap


def test_all_families_are_covered():
    assert {model["config_class"].model_type for model in MODELS.values()} == set(FAMILIES)


def test_logits_and_greedy_responses_equal_those_of_transformers(converted):
    _, reference, actor = converted
    assert unsupported_by_engine(actor.get_model_module_list()[0]) is None
    generator = torch.Generator().manual_seed(0)
    tokens_BS = torch.randint(300, (2, 64), generator=generator)
    lengths = torch.randint(1, 40, (NUM_PROMPTS,), generator=generator).tolist()
    prompts = [torch.randint(1, 300, (length,), generator=generator).tolist() for length in lengths]
    actor.prepare_for_inference()
    with torch.no_grad():
        ours = actor.model(tokens_BS, torch.arange(64).expand_as(tokens_BS), None, labels=None)
        theirs = reference(tokens_BS).logits
    rollouts = actor.infer(prompt_batch(prompts, 0, NUM_NEW_TOKENS))
    actor.finish_inference()
    assert theirs.std() > 0.5
    assert_only_rounding(ours[..., : theirs.size(-1)], theirs, TINY_FORWARD)

    width = max(lengths)
    padded_BS = torch.tensor([[0] * (width - len(prompt)) + prompt for prompt in prompts])
    is_content_BS = torch.tensor([[0] * (width - length) + [1] * length for length in lengths])
    no_tokens = list(range(actor.tokenizer.vocab_size, reference.config.vocab_size))  # ids that are never sampled
    options = {"max_new_tokens": NUM_NEW_TOKENS, "do_sample": False, "pad_token_id": 0, "eos_token_id": 0}
    options["suppress_tokens"] = no_tokens
    expected = reference.generate(padded_BS, attention_mask=is_content_BS, **options)[:, width:].tolist()
    for row, (length, response) in enumerate(zip(lengths, expected, strict=True)):
        end = int(rollouts["response_lengths"][row])
        found = rollouts["response_tokens"][row, length:end].tolist()
        if (common := next((at for at, token in enumerate(found) if token != response[at]), None)) is not None:
            logits = reference(torch.tensor([prompts[row] + found[:common]])).logits[0, -1]
            assert_only_rounding(logits[found[common]], logits[response[common]], TINY_FORWARD, "not a tie")
        assert len(found) == NUM_NEW_TOKENS or found[-1] == 0


def test_loss_and_every_gradient_equal_those_of_transformers(converted):
    _, reference, actor = converted
    (gpt_model,) = actor.get_model_module_list()
    assert actor.trains_on_packs and fuses_all_layers(gpt_model)
    generator = torch.Generator().manual_seed(1)
    tokens_BS = torch.randint(1, 300, (4, 40), generator=generator)
    mask_BS = (torch.rand(4, 39, generator=generator) < 0.5).float()
    reference.zero_grad()
    logprobs_BS = reference(tokens_BS).logits[:, :-1].log_softmax(-1).gather(-1, tokens_BS[:, 1:, None]).squeeze(-1)
    expected_loss = -(logprobs_BS * mask_BS).sum() / mask_BS.sum()
    expected_loss.backward()
    gradients = {name: parameter.grad for name, parameter in reference.named_parameters()}
    family_here = FAMILIES[reference.config.model_type]
    gradients = {
        with_published_root(part, family_here): gradient[index]
        for name, gradient in gradients.items()
        for part, index in unfused(name, gradient.shape, family_here)
    }

    actor.prepare_for_training()
    for parameter in actor.parameters():
        parameter.grad = None
    actor.prepare_for_training_step()
    loss, _ = actor.get_loss_and_metrics({"response_tokens": tokens_BS, "mask": mask_BS}, forward_only=False)
    actor.finish_training_step()
    assert loss == pytest.approx(expected_loss.item(), rel=1e-5)
    tensor_map, is_recurrent = TensorMap(family_here, actor.cfg), any("A_log" in name for name in gradients)
    for name, parameter in gpt_model.named_parameters():
        expected = tensor_map.pack(name, [turned(gradients.pop(each), each) for each in tensor_map.hf_names(name)])
        found, padding = parameter.grad[: len(expected)], parameter.grad[len(expected) :]
        # the gradients of recurrent layers are sums of large terms that nearly cancel
        assert_only_rounding(found.cpu(), expected, TINY_BACKWARD * (10 if is_recurrent else 1), name)
        assert expected.any() or ".local_experts." in name, name  # no token may have chosen an expert
        assert not padding.any()
    assert not gradients


def test_the_round_trip_is_bit_equal(converted, tmp_path):
    folder, _, actor = converted
    for source in (folder / "model.nemo", tmp_path / "trained.nemo"):
        if not source.exists():
            actor.save_to(str(source))
        export(source, tmp_path / source.stem)
        before, after = (load_file(path / "model.safetensors") for path in (folder / "hf", tmp_path / source.stem))
        before = {name.replace("model.language_model.", "model."): tensor for name, tensor in before.items()}
        assert before.keys() == after.keys() and all(torch.equal(before[name], after[name]) for name in before)
        configs = [json.loads((path / "config.json").read_text()) for path in (folder / "hf", tmp_path / source.stem)]
        older_keys = {key: configs[1][key] for key in configs[1].keys() & {*ROPE_KEYS, "num_experts"}}
        assert configs[1] == {**older_keys, **configs[0], "torch_dtype": configs[0]["dtype"]}


IMAGES = {
    "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 28,
    "patch_size": 14,
}  # fmt: skip


@pytest.mark.parametrize(
    ("config_class", "model_class", "text"),
    [
        (Gemma3Config, Gemma3ForConditionalGeneration, {}),
        (Mistral3Config, Mistral3ForConditionalGeneration, {"model_type": "mistral"}),
    ],
)
def test_the_language_model_is_taken_out_of_a_model_for_images(tmp_path, config_class, model_class, text):
    save_tokenizer(tmp_path / "hf")
    sizes = {
        "vocab_size": 384, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2,
        "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 16, "max_position_embeddings": 128,
    }  # fmt: skip
    vision = {**IMAGES, **({"model_type": "pixtral"} if text else {})}
    model = model_class(config_class(text_config={**sizes, **text}, vision_config=vision, image_token_index=383))
    model.save_pretrained(tmp_path / "hf")
    convert(tmp_path / "hf", tmp_path / "model.nemo")
    export(tmp_path / "model.nemo", tmp_path / "text")
    tokens_BS = torch.arange(40).reshape(2, 20)
    alone = AutoModelForCausalLM.from_pretrained(tmp_path / "text")
    assert torch.equal(alone(tokens_BS).logits, model(input_ids=tokens_BS).logits)


def test_nemos_gelu_is_one_operation_in_half_precision():
    config = GPTConfig(
        num_layers=1, hidden_size=8, num_attention_heads=1, activation_func=openai_gelu, bias_activation_fusion=False
    )
    x = torch.linspace(-3, 3, 1000).bfloat16()
    exact = F.gelu(x.double(), approximate="tanh")
    ours, nemos = (((of(x) - exact) / exact).abs().max() for of in (config.activation_func, openai_gelu))
    assert ours < 2**-8 and nemos > 0.1


# Long contexts


@pytest.mark.parametrize("length", [4096, 4097, 131072])
def test_angles_of_phis_are_those_of_the_longest_sequence(length):
    factors = {
        name: [slope * i + 1.0 for i in range(24)] for name, slope in (("short_factor", 0.02), ("long_factor", 1.7))
    }
    hf_config = Phi3Config(
        hidden_size=128, num_attention_heads=2, partial_rotary_factor=0.75, max_position_embeddings=131072,
        rope_scaling={"type": "longrope", **factors},
    )  # fmt: skip
    cos, sin = Phi3RotaryEmbedding(hf_config)(torch.zeros(1), torch.arange(length)[None])
    settings = FAMILIES["phi3"].settings(flat_values(hf_config))
    config = GPTConfig(
        num_layers=1, hidden_size=128, num_attention_heads=2, kv_channels=64, rotary_percentage=0.75,
        rope_scaling=settings["rope_scaling"],
    )  # fmt: skip
    frequencies, length_factor = rotary_frequencies(config, longest=length)
    angles = torch.outer(torch.arange(length).float(), frequencies).repeat(1, 2)
    assert length_factor > 1.1 and cos.shape == (1, length, 48)
    assert torch.allclose(angles.cos() * length_factor, cos[0], atol=1e-6, rtol=0)
    assert torch.allclose(angles.sin() * length_factor, sin[0], atol=1e-6, rtol=0)


def test_longer_sequences_than_the_angles_are_for_are_refused():
    scaling = {"rope_type": "longrope", "original_max_position_embeddings": 4096}
    config = SimpleNamespace(rope_scaling=scaling)
    check_longest(config, 4096, longest=4096), check_longest(config, 9000, longest=8192)
    with pytest.raises(ValueError, match=r"with model.data.seq_length=4096; set that to 4097 or more"):
        check_longest(config, 4097, longest=4096)


@pytest.mark.parametrize("length", slow_except([8192, 32768, 131072], 8192))
@pytest.mark.parametrize(
    ("scaling", "sizes"),
    [
        (None, {"rope_theta": 1e6, "head_dim": 128}),
        (
            {**LLAMA_3_SCALING, "factor": 32.0, "original_max_position_embeddings": 8192},
            {"rope_theta": 5e5, "head_dim": 64},
        ),
        ({"rope_type": "linear", "factor": 8.0}, {"rope_theta": 1e4, "head_dim": 128}),
        (
            {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32768},
            {"rope_theta": 1e6, "head_dim": 128},
        ),
    ],
    ids=["plain", "llama_3.2", "linear", "yarn"],
)
def test_rotary_tables_equal_those_of_transformers(scaling, sizes, length):
    from megatron.core.models.common.embeddings.rotary_pos_embedding import RotaryEmbedding
    from transformers.models.llama.modeling_llama import LlamaRotaryEmbedding

    hf_config = LlamaConfig(hidden_size=256, num_attention_heads=2, rope_scaling=scaling and {**scaling}, **sizes)
    positions = torch.arange(length)[None]
    cos, sin = LlamaRotaryEmbedding(hf_config)(torch.zeros(1), positions)
    config = GPTConfig(
        num_layers=1, hidden_size=256, num_attention_heads=2, kv_channels=sizes["head_dim"], rope_scaling=scaling,
        rotary_base=sizes["rope_theta"],
    )  # fmt: skip
    rotary = RotaryEmbedding(sizes["head_dim"], 1.0, rotary_base=sizes["rope_theta"], use_cpu_initialization=True)
    frequencies, length_factor = rotary_frequencies(config)
    if frequencies is not None:
        rotary.inv_freq = frequencies
    angles = rotary(length)[:, 0, 0]
    assert torch.allclose(angles.cos() * length_factor, cos[0], atol=1e-6, rtol=0)
    assert torch.allclose(angles.sin() * length_factor, sin[0], atol=1e-6, rtol=0)
