"""Granite 4.0 and Granite 3's MoE models with the keys and tensor names of their published files."""

import json

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from nemo_aligner.convert.export.into_original import export_into_original
from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.convert.hf_source import open_source
from nemo_aligner.convert.source_config import read_config
from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support.families import MODELS
from tests.support.tiny import save_tiny_llama

# The keys of granite-4.0-350m's config.json, with fewer layers
DENSE = {
    "architectures": ["GraniteMoeHybridForCausalLM"], "attention_bias": False, "attention_dropout": 0.0,
    "attention_multiplier": 0.015625, "embedding_multiplier": 12, "hidden_act": "silu", "hidden_size": 1024,
    "init_method": "mup", "initializer_range": 0.1, "intermediate_size": 512, "layer_types": ["attention"] * 2,
    "logits_scaling": 4, "mamba_chunk_size": 256, "mamba_conv_bias": True, "mamba_d_conv": 4, "mamba_d_head": 16,
    "mamba_d_state": 256, "mamba_expand": 2, "mamba_n_groups": 1, "mamba_n_heads": 128, "mamba_proj_bias": False,
    "model_type": "granitemoehybrid", "normalization_function": "rmsnorm", "num_attention_heads": 16,
    "num_experts_per_tok": 0, "num_hidden_layers": 2, "num_key_value_heads": 4, "num_local_experts": 0,
    "output_router_logits": False, "position_embedding_type": "rope", "residual_multiplier": 0.263,
    "rope_scaling": None, "rope_theta": 10000000, "router_aux_loss_coef": 0.01, "shared_intermediate_size": 2048,
    "tie_word_embeddings": True, "torch_dtype": "bfloat16", "vocab_size": 100352, "rms_norm_eps": 1e-5,
}  # fmt: skip
HYBRID = {**DENSE, "layer_types": ["mamba", "attention"], "position_embedding_type": "nope"}


def test_the_dense_model_has_the_settings_of_granite_3():
    source = read_config(DENSE, "config.json")
    of_4 = (
        "mamba",
        "layer_types",
        "position",
        "shared",
        "num_local",
        "num_experts",
        "init_m",
        "normal",
        "router",
        "out",
    )
    as_3 = {key: value for key, value in DENSE.items() if not key.startswith(of_4)}
    as_3 |= {"model_type": "granite", "architectures": ["GraniteForCausalLM"], "intermediate_size": 2048}
    assert source.unread_keys == () and source.settings() == read_config(as_3, "config.json").settings()


def test_rope_scaling_has_no_effect_without_rope():
    yarn = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32}
    settings = read_config({**HYBRID, "rope_scaling": yarn}, "config.json").settings()
    assert (settings["position_embedding_type"], settings["rope_scaling"]) == ("none", None)


@pytest.mark.parametrize(
    "changed",
    [
        {"mamba_proj_bias": True},
        {"mamba_n_groups": 3},
        {"time_step_limit": [0.001, 0.1]},
        {"normalization_function": "layernorm"},
        {"position_embedding_type": "alibi"},
        {"hidden_act": "gelu"},
        {"shared_intermediate_size": 0},
        {"num_experts_per_tok": 9, "num_local_experts": 8},
        {"num_local_experts": None},
    ],
    ids=lambda changed: next(iter(changed)),
)
def test_unsupported_variants_are_rejected_by_their_key(changed):
    with pytest.raises(ValueError, match=f"config.json: {next(iter(changed))} is "):
        read_config({**HYBRID, **changed}, "config.json")


@pytest.mark.parametrize("name", ["granite4_moe", "granite_moe"])
def test_experts_are_read_under_the_names_of_the_files_and_of_the_class(name, tmp_path):
    save_tiny_llama(tmp_path, num_hidden_layers=2, tie_word_embeddings=False, **MODELS[name])
    assert "model.layers.0.block_sparse_moe.input_linear.weight" in load_file(tmp_path / "model.safetensors")
    published = open_source(tmp_path)
    expected = {key: published.tensor(key).clone() for key in published.tensors_beside(set())}
    of_class = {key: x.clone() for key, x in AutoModelForCausalLM.from_pretrained(tmp_path).state_dict().items()}
    (tmp_path / "model.safetensors").unlink()
    save_file(of_class, tmp_path / "model.safetensors")
    source = open_source(tmp_path)
    assert source.tensors_beside(set()) == sorted(expected)
    assert all(torch.equal(source.tensor(key), tensor) for key, tensor in expected.items())


@pytest.mark.slow
def test_an_export_keeps_the_published_config_and_tensors(tmp_path):
    folder = save_tiny_llama(tmp_path / "hf", num_hidden_layers=2, **MODELS["granite4_moe"])
    config = json.loads((folder / "config.json").read_text()) | {"layer_types": ["mamba", "attention"]}
    (folder / "config.json").write_text(json.dumps(config | {"init_method": "mup"}))
    convert_on_cpu(folder, tmp_path / "model.nemo")
    export(tmp_path / "model.nemo", tmp_path / "plain")
    export_into_original(tmp_path / "model.nemo", tmp_path / "copy", folder)
    before = load_file(folder / "model.safetensors")
    for name in ("plain", "copy"):
        exported, after = (
            json.loads((tmp_path / name / "config.json").read_text()),
            tmp_path / name / "model.safetensors",
        )
        # llama.cpp's converter and transformers 4 know only these names of the layers
        assert (exported["model_type"], exported["layer_types"]) == ("granitemoehybrid", ["mamba", "attention"])
        torch.testing.assert_close(load_file(after), before, rtol=0, atol=0)
