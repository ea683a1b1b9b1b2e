"""Each family of models, with the quirks of published configs, against transformers' own class on the same weights.

The engine generates, and fused layers train: nothing falls back to a slower path. Legend: B prompts, S padded width.
"""

import json
import re
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from nemo.collections.nlp.modules.common.megatron.utils import openai_gelu
from safetensors.torch import load_file
from torch.nn import functional as F
from transformers import (
    AutoModelForCausalLM,
    Gemma3Config,
    Gemma3ForConditionalGeneration,
    LlamaConfig,
    Mistral3Config,
    Mistral3ForConditionalGeneration,
    Phi3Config,
)
from transformers.models.phi3.modeling_phi3 import Phi3RotaryEmbedding

from nemo_aligner.common import weight_scale
from nemo_aligner.convert.config_values import GLOBAL_HEAD_KEYS, ROPE_KEYS, flat_values
from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.layers import attend
from nemo_aligner.layers.config import GPTConfig, check_longest, rotary_frequencies
from nemo_aligner.layers.weights import unsupported_by_engine
from nemo_aligner.run.loading.model_scale import rms_of_model
from nemo_aligner.testing.tiny_models import save_tokenizer
from tests.support.families import (
    IMAGES,
    LLAMA_3_SCALING,
    MODELS,
    NUM_NEW_TOKENS,
    NUM_PROMPTS,
    convert_tiny,
)
from tests.support.family_checks import check_loss_and_gradients
from tests.support.prefixes import ROUTES, check_sampling, mixed_prompts, training_rows
from tests.support.rounding import TINY_FORWARD, assert_only_rounding
from tests.support.tiers import by_tier, exhaustive_except
from tests.support.tiny import prompt_batch

# Together these have every kind of sublayer.
QUICK = "llama_3", "qwen3_some_windows", "gemma2", "olmoe", "gpt2", "qwen3_5_moe", "nemotron_h", "gpt_oss"
# These differ from another case of their family only in an option.
VARIANTS = (
    "llama_linear", "llama_mlp_bias", "mistral_nemo", "qwen2_window", "qwen3_yarn_bias", "phi4_mini", "gpt2_other",
    "nemotron_h_latent", "gemma4_moe", "granite4_mamba",
)  # fmt: skip


@pytest.fixture(scope="module", params=by_tier(MODELS, QUICK, slow=[name for name in MODELS if name not in VARIANTS]))
def converted(request, tmp_path_factory):
    return convert_tiny(request.param, tmp_path_factory.mktemp(request.param))


def test_the_documentation_lists_the_families():
    text = (Path(__file__).parents[2] / "docs/reference/models.md").read_text(encoding="utf-8")
    rows = [f"| `{family.model_type}` | {family.models} |\n" for family in FAMILIES.values()]
    assert "| --- | --- |\n" + "".join(rows) + "\n" in text


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(attend, "MOST_SCORES", 4 * 64 * 9)  # of attention with a soft cap


def test_the_recorded_weight_rms_is_that_of_the_layers_in_transformers(converted, monkeypatch):
    folder, reference, actor = converted
    recorded = actor.cfg.weight_rms
    monkeypatch.setattr(weight_scale, "coarse", float)
    squares = defaultdict(list)
    for name, weight in reference.named_parameters():
        if (layer := re.search(r"\.(?:layers|h)\.(\d+)\.", name)) and weight.dim() > 1 and "bias" not in name:
            squares[layer[1]].append(weight.detach().flatten().square())
    of_layers = [torch.cat(each).mean().sqrt().item() for each in squares.values()]
    measured = rms_of_model(folder / "hf")
    assert any(measured == pytest.approx(rms, rel=1e-4) for rms in of_layers)
    assert recorded == pytest.approx(measured, rel=0.25)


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
    check_loss_and_gradients(converted)


@pytest.mark.parametrize("route", exhaustive_except(ROUTES, "like a GPU"))
def test_responses_after_common_prefixes_have_the_log_probabilities_of_transformers(converted, route):
    check_sampling(converted[2], converted[1], route)


def test_gradients_of_rows_with_common_prefixes_equal_those_of_transformers(converted, monkeypatch):
    passes = converted[2].packed_passes
    monkeypatch.setattr(passes, "affordable_tokens", 1000)
    monkeypatch.setattr(converted[2].cfg, "global_batch_size", 8)
    check_loss_and_gradients(converted, training_rows(mixed_prompts()[1:]))
    assert sorted(start for pack in passes._packs for start in pack.sequences.starts if start) == [64] * 3 + [79] * 2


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
        older_keys = {
            key: configs[1][key] for key in configs[1].keys() & {*ROPE_KEYS, *GLOBAL_HEAD_KEYS, "num_experts"}
        }
        assert configs[1] == {**older_keys, **configs[0], "torch_dtype": configs[0]["dtype"]}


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


@pytest.mark.parametrize("length", by_tier([8192, 32768, 131072], quick=[8192], slow=[32768]))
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
