"""Model folders in the formats of transformers 4 and 5."""

import json
from pathlib import Path

import pytest
import torch
import transformers
from omegaconf import OmegaConf
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer

from nemo_aligner.convert.export import nemo_to_hf
from nemo_aligner.convert.hf_source import folder_tokenizer, open_source
from nemo_aligner.convert.hf_to_nemo import model_config
from nemo_aligner.convert.source_config import read_config
from nemo_aligner.testing.tiny_models import save_tokenizer
from tests.support.families import MODELS
from tests.support.tiny import save_tiny_llama

# Configs that transformers 4.57.6 wrote, with the settings that release 6c3a2ab read from them.
RECORDED = json.loads(Path(__file__).with_name("transformers4_configs.json").read_text())


@pytest.mark.parametrize("name", RECORDED)
def test_configs_of_transformers_4_keep_their_meaning(name):
    assert read_config(RECORDED[name]["config"], name).settings() == RECORDED[name]["settings"]


@pytest.mark.parametrize("name", RECORDED)
def test_exported_configs_have_the_keys_of_both_versions(name, tiny_hf, tmp_path):
    original = RECORDED[name]["config"]
    source = read_config(original, name)
    cfg = OmegaConf.create(model_config(source, {}, "32"))
    config = nemo_to_hf.hf_config(cfg, source.family, folder_tokenizer(tiny_hf))
    config.dtype = torch.float32
    nemo_to_hf._write_config(config, source.family, tmp_path)
    exported = json.loads((tmp_path / "config.json").read_text())
    for key in ("rope_theta", "rope_scaling", "rope_local_base_freq", "partial_rotary_factor", "num_experts"):
        assert exported.get(key) == original.get(key), key
    assert read_config(exported, name).settings() == RECORDED[name]["settings"]


@pytest.mark.parametrize("file", ["model.safetensors", "pytorch_model.bin"])
@pytest.mark.parametrize("name", ["mixtral", "qwen3_moe", "olmoe"])
def test_fused_experts_equal_the_separate_ones(name, file, tmp_path):
    save_tiny_llama(tmp_path, num_hidden_layers=1, tie_word_embeddings=False, **MODELS[name])
    separate = load_file(tmp_path / "model.safetensors")
    fused = transformers.AutoModelForCausalLM.from_pretrained(tmp_path).state_dict()
    assert "model.layers.0.mlp.experts.gate_up_proj" in fused.keys() - separate.keys()
    (tmp_path / "model.safetensors").unlink()
    (torch.save if file.endswith(".bin") else save_file)(fused, tmp_path / file)
    source = open_source(tmp_path)
    assert source.tensors_beside(set()) == sorted(separate)
    assert all(torch.equal(source.tensor(key), tensor) for key, tensor in separate.items())


@pytest.mark.parametrize("kind", ["PreTrainedTokenizerFast", "GPT2Tokenizer", "Qwen2Tokenizer"])
def test_tokenizers_of_transformers_5_are_read(kind, tmp_path):
    tokenizer = getattr(transformers, kind).from_pretrained(save_tokenizer(tmp_path / "source"))
    tokenizer.add_special_tokens({"extra_special_tokens": ["<|more|>"]})
    tokenizer.chat_template = "[{{ messages[0].content }}]"
    tokenizer.save_pretrained(tmp_path / "saved")
    found, text = folder_tokenizer(tmp_path / "saved"), "the lazy dog <|endoftext|><|more|>"
    assert found(text).input_ids == tokenizer(text).input_ids
    assert found.apply_chat_template([{"role": "user", "content": "hi"}], tokenize=False) == "[hi]"


@pytest.mark.parametrize("kind", ["LlamaTokenizerFast", "Qwen2Tokenizer", "GemmaTokenizer"])
def test_tokenizer_json_wins_over_a_borrowed_class(kind, tmp_path):
    save_tokenizer(tmp_path)
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": kind, "add_bos_token": False}))
    text = "the lazy dog's cafe\u0301\n\n 12"
    expected = Tokenizer.from_file(str(tmp_path / "tokenizer.json")).encode(text).ids
    assert folder_tokenizer(tmp_path)(text).input_ids == expected


def test_loosely_typed_values_of_transformers_4_are_accepted():
    loose = {"use_sliding_window": None, "max_window_layers": None, "use_cache": 1, "initializer_range": 1}
    settings = read_config({**RECORDED["qwen2"]["config"], **loose}, "config.json").settings()
    assert settings == {**RECORDED["qwen2"]["settings"], "init_method_std": 1.0}
