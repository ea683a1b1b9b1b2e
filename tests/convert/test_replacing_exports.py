"""Exports that take the place of a published model: adapters in PEFT, and copies of the original folder."""

import json
import shutil
import warnings

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer, GenerationConfig
from typer.testing import CliRunner

from nemo_aligner.commands.main import app
from nemo_aligner.convert.export import peft_adapters
from nemo_aligner.convert.export.into_original import export_into_original
from nemo_aligner.convert.export.peft_adapters import export_adapters
from nemo_aligner.convert.families import FAMILIES
from nemo_aligner.errors import ConfigError
from nemo_aligner.testing.tiny_models import convert_on_cpu, save_tokenizer
from tests.support.adapters import adapted, randomize_
from tests.support.families import GEMMA_4, IMAGES, MODELS, QWEN_3_5, num_layers_of
from tests.support.tiers import by_tier
from tests.support.tiny import save_tiny_llama

TOKENS = torch.arange(3, 27)[None]
SIZES = {
    "vocab_size": 384, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 16, "max_position_embeddings": 128, "initializer_range": 0.1,
}  # fmt: skip
QWEN_VISION = {"depth": 1, "hidden_size": 32, "intermediate_size": 32, "num_heads": 2, "out_hidden_size": 64}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 40}
GEMMA_4_SMALL = {
    **GEMMA_4, "num_hidden_layers": 4, "layer_types": GEMMA_4["layer_types"] * 2, "num_kv_shared_layers": 2,
    "hidden_size_per_layer_input": 8, "vocab_size_per_layer_input": 384,
}  # fmt: skip
WITH_VISION = {
    "gemma3+vision": ("gemma3", {}, IMAGES),
    "ministral3+vision": ("mistral3", {"model_type": "ministral3"}, {**IMAGES, "model_type": "pixtral"}),
    "gemma4+vision": (
        "gemma4",
        GEMMA_4_SMALL,
        {"hidden_size": 32, "num_hidden_layers": 1, "position_embedding_size": 8},
    ),
    "gemma4_unified+vision": (
        "gemma4_unified",
        GEMMA_4,
        {"mm_embed_dim": 32, "mm_posemb_size": 8, "output_proj_dims": 32},
    ),
    "qwen3_5+vision": ("qwen3_5", QWEN_3_5, QWEN_VISION),
    "qwen3_5_moe+vision": ("qwen3_5_moe", {**QWEN_3_5, **EXPERTS, "intermediate_size": None}, QWEN_VISION),
}
ONE_OF_EACH_FAMILY = list({model["config_class"].model_type: name for name, model in reversed(MODELS.items())}.values())


# These name or fuse their modules in ways of their own.
SLOW = [*WITH_VISION, "gpt2", "gpt_oss"]


def loaded(folder, name):
    kind = AutoModelForImageTextToText if name in WITH_VISION else AutoModelForCausalLM
    return kind.from_pretrained(folder, attn_implementation="eager").eval()


def assert_equal_logits(model, expected):
    with torch.no_grad():
        torch.testing.assert_close(model(input_ids=TOKENS).logits, expected, rtol=0, atol=1e-4 * expected.abs().max())


@pytest.fixture(scope="module", params=by_tier([*WITH_VISION, *ONE_OF_EACH_FAMILY], ["ministral3+vision"], SLOW))
def trained(request, tmp_path_factory):
    """The model's name, a folder with it and adapters, and the logits of the actor that has these adapters."""
    name, folder = request.param, tmp_path_factory.mktemp("export")
    if name in WITH_VISION:
        model_type, text, vision = WITH_VISION[name]
        text = {key: value for key, value in {**SIZES, **text}.items() if value is not None}
        config = AutoConfig.for_model(model_type, text_config=text, vision_config=vision)
        torch.manual_seed(0)
        AutoModelForImageTextToText.from_config(config).save_pretrained(folder / "hf")
        save_tokenizer(folder / "hf")
        family = FAMILIES[config.text_config.model_type]
    else:
        save_tiny_llama(folder / "hf", num_hidden_layers=num_layers_of(MODELS[name]), **MODELS[name])
        family = FAMILIES[MODELS[name]["config_class"].model_type]
    convert_on_cpu(folder / "hf", folder / "model.nemo")
    targets = ["attention_qkv"] if family.not_in_peft and not name.startswith("gemma4") else ["all"]
    randomize_(actor := adapted(folder / "model.nemo", alpha=12, target_modules=targets))
    actor.save_to(str(folder / "adapters.nemo"))
    with torch.no_grad():
        logits = actor.get_model_module_list()[0].eval()(TOKENS, torch.arange(TOKENS.size(1))[None], None)
        before = loaded(folder / "hf", name)(input_ids=TOKENS).logits
    logits = logits[:, :, : before.size(2)]
    assert (logits - before).abs().max() > 0.01 * before.abs().max()
    return name, folder, logits


def test_adapters_change_the_published_model_as_in_training(trained, tmp_path):
    name, folder, logits = trained
    export_adapters(folder / "adapters.nemo", tmp_path / "peft")
    models = [loaded(folder / "hf", name)]
    if name.startswith("qwen3_5"):
        models.append(AutoModelForCausalLM.from_pretrained(folder / "hf"))
    for model in models:
        with warnings.catch_warnings():
            if name.startswith("qwen3_5") and name in WITH_VISION:  # the export has the names of both model classes
                warnings.filterwarnings("ignore", "Found unexpected adapter keys")
            assert_equal_logits(PeftModel.from_pretrained(model, tmp_path / "peft"), logits)


def test_the_original_comes_back_with_the_trained_weights(trained, tmp_path):
    name, folder, logits = trained
    export_into_original(folder / "model.nemo", tmp_path / "out", folder / "hf", folder / "adapters.nemo")
    assert_equal_logits(loaded(tmp_path / "out", name), logits)
    for file in (folder / "hf").iterdir():
        if file.name not in ("model.safetensors", "generation_config.json"):
            assert file.read_bytes() == (tmp_path / "out" / file.name).read_bytes()
    before, after = (GenerationConfig.from_pretrained(path).to_dict() for path in (folder / "hf", tmp_path / "out"))
    if before != after:  # the config of this tiny model lacks the EOS token at which its run stopped
        ends = [before["eos_token_id"], AutoTokenizer.from_pretrained(folder / "hf").eos_token_id]
        ends = [token for token in ends if token is not None]
        assert after == {**before, "eos_token_id": ends, "_from_model_config": after["_from_model_config"]}
    before, after = (load_file(path / "model.safetensors") for path in (folder / "hf", tmp_path / "out"))
    assert before.keys() == after.keys()
    assert all(torch.equal(before[key], after[key]) for key in before if "vis" in key or "norm" in key)


only_ministral = pytest.mark.parametrize("trained", ["ministral3+vision"], indirect=True)


@only_ministral
def test_adapters_of_earlier_versions_find_the_wrapper_in_their_base_model(trained, tmp_path, monkeypatch):
    name, folder, logits = trained
    cfg = peft_adapters.stored_lora_config(folder / "adapters.nemo")
    del cfg.hf_original
    monkeypatch.setattr(peft_adapters, "stored_lora_config", lambda *arguments: cfg)
    export_adapters(folder / "adapters.nemo", tmp_path / "peft")
    assert_equal_logits(PeftModel.from_pretrained(loaded(folder / "hf", name), tmp_path / "peft"), logits)


@only_ministral
@pytest.mark.slow
def test_a_plain_export_mentions_the_complete_one(trained, tmp_path, log_lines):
    name, folder, logits = trained
    assert CliRunner().invoke(app, ["convert", str(folder / "model.nemo"), str(tmp_path / "text")]).exit_code == 0
    assert any("--original" in line for line in log_lines)
    arguments = ["convert", folder / "adapters.nemo", tmp_path / "out", "--original", folder / "hf"]
    assert CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False).exit_code == 0
    assert_equal_logits(loaded(tmp_path / "out", name), logits)


def test_a_stored_copy_of_tied_embeddings_and_other_dtypes(tiny_hf, tiny_nemo, tmp_path):
    original = shutil.copytree(tiny_hf, tmp_path / "original")
    tensors = load_file(original / "model.safetensors")
    embedding = tensors["model.embed_tokens.weight"]
    stale = {name: torch.zeros_like(each).half() for name, each in {**tensors, "lm_head.weight": embedding}.items()}
    save_file({**stale, "mtp.steps": torch.tensor(3)}, original / "model.safetensors")
    export_into_original(tiny_nemo, tmp_path / "out", original)
    found = load_file(tmp_path / "out/model.safetensors")
    assert torch.equal(found["lm_head.weight"], embedding.half()) and found["mtp.steps"] == 3
    config = json.loads((original / "config.json").read_text())
    (original / "config.json").write_text(json.dumps({**config, "rms_norm_eps": 0.5}))
    with pytest.raises(ConfigError, match=r"is another model: its layernorm_epsilon is 0\.5"):
        export_into_original(tiny_nemo, tmp_path / "other", original)


@pytest.mark.slow
def test_an_original_with_all_experts_in_one_tensor(tmp_path):
    save_tiny_llama(tmp_path / "hf", **MODELS["qwen3_moe"])
    fused = loaded(tmp_path / "hf", "qwen3_moe").state_dict()
    save_file({name: each.clone() for name, each in fused.items()}, tmp_path / "hf/model.safetensors")
    convert_on_cpu(tmp_path / "hf", tmp_path / "model.nemo")
    save_file({name: torch.zeros_like(each) for name, each in fused.items()}, tmp_path / "hf/model.safetensors")
    export_into_original(tmp_path / "model.nemo", tmp_path / "out", tmp_path / "hf")
    found = load_file(tmp_path / "out/model.safetensors")
    assert any(each.dim() == 3 for each in found.values()) and all(torch.equal(found[x], fused[x]) for x in fused)
