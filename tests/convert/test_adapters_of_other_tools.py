"""Adapters as Unsloth, verl and older versions of PEFT and transformers save them, compared with the trained model."""

import json

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from nemo_aligner.convert.export.peft_adapters import export_adapters
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.convert.peft_merge import merge
from tests.support.adapters import adapted, randomize_
from tests.support.families import HAS_LFM_3, MODELS, num_layers_of
from tests.support.peft_adapters import save_adapter
from tests.support.tiny import save_tiny_llama

TOKENS = torch.arange(5, 29).view(2, 12)
EXPERTS = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]
OF_UNSLOTH = {"unsloth_fixed": True}


def change(file, **settings):
    file.write_text(json.dumps({**json.loads(file.read_text()), **settings}))


def rewrite(file, changed):
    save_file({name: x.clone().contiguous() for name, x in changed(load_file(file)).items()}, file, {"format": "pt"})


def assert_merges_into(expected, tmp_path, *layout):
    (tmp_path / "merged").mkdir()
    merge(tmp_path / "adapter", tmp_path / "base", tmp_path / "merged", *layout)
    found = AutoModelForCausalLM.from_pretrained(tmp_path / "merged", attn_implementation="eager")(TOKENS).logits
    torch.testing.assert_close(found, expected(input_ids=TOKENS).logits, atol=2e-4, rtol=1e-4)


def on_experts(tmp_path, name, grouped=(), is_transposed=False):
    """Save an adapter of rank 3, with the columns of B in the order of the experts for the `grouped` parameters."""
    base = save_tiny_llama(tmp_path / "base", **MODELS[name])
    trained = save_adapter(base, tmp_path / "adapter", target_modules=["q_proj"], target_parameters=EXPERTS, r=3)

    def changed(tensors):
        for module, layer in trained.named_modules():
            if hasattr(layer, "parameter_name"):
                a, b, count = tensors[f"{module}.lora_A.weight"], tensors[f"{module}.lora_B.weight"], layer.num_experts
                pairs = [(a[3 * expert : 3 * expert + 3], b[:, expert::count]) for expert in range(count)]
                pairs = [(b.T, a.T) for a, b in pairs] if is_transposed else pairs
                tensors[f"{module}.lora_A.weight"] = torch.cat([a for a, _ in pairs])
                dim = 1 if layer.parameter_name in grouped else 2
                tensors[f"{module}.lora_B.weight"] = torch.stack([b for _, b in pairs], dim).flatten(1)
        return tensors

    rewrite(tmp_path / "adapter/adapter_model.safetensors", changed)
    return trained


BOTH = ("gate_up_proj", "down_proj")
DETAILS = {"gate_up_proj": {"lora_B_layout": "grouped_by_expert"}, "down_proj": {"lora_B_layout": "rank_major"}}


@pytest.mark.parametrize(
    ("name", "grouped", "is_transposed", "settings"),
    [
        ("qwen3_moe", (), False, {}),
        ("qwen3_moe", (), True, {}),
        ("qwen3_moe", BOTH, False, {"auto_mapping": OF_UNSLOTH}),
        ("qwen3_moe", BOTH, True, {"auto_mapping": OF_UNSLOTH}),
        ("qwen3_moe", (), False, {"auto_mapping": OF_UNSLOTH, "lora_B_layout": "rank_major"}),
        ("qwen3_moe", (), False, {"auto_mapping": {**OF_UNSLOTH, "lora_B_layout": "rank_major"}}),
        ("qwen3_moe", BOTH[:1], False, {"unsloth_fused_expert_lora": {"parameters": DETAILS}}),
        ("gpt_oss", BOTH, False, {"auto_mapping": OF_UNSLOTH}),
        ("olmoe", (), False, {"auto_mapping": OF_UNSLOTH}),
    ],
)
def test_the_layout_of_experts_is_read_from_the_files(tmp_path, name, grouped, is_transposed, settings):
    trained = on_experts(tmp_path, name, grouped, is_transposed)
    change(tmp_path / "adapter/adapter_config.json", **settings)
    assert_merges_into(trained, tmp_path)


@pytest.mark.parametrize("settings", [{"lora_B_layout": "mixed"}, {"unsloth_version": "2026.3.1"}])
def test_an_unknown_layout_needs_the_flag(tmp_path, settings):
    trained = on_experts(tmp_path, "qwen3_moe", BOTH)
    change(tmp_path / "adapter/adapter_config.json", **settings)
    with pytest.raises(ValueError, match="pass --expert-lora-layout"):
        convert(tmp_path / "adapter", tmp_path / "never.nemo")
    assert_merges_into(trained, tmp_path, "grouped_by_expert")


def test_an_alpha_of_zero_is_refused(tiny_hf, tmp_path):
    save_adapter(tiny_hf, tmp_path / "off", lora_alpha=0, modules_to_save=["input_layernorm"])
    with pytest.raises(ValueError, match="has lora_alpha 0"):
        convert(tmp_path / "off", tmp_path / "never.nemo")


@pytest.mark.parametrize("method", [True, "pissa", "olora", "orthogonal"])
def test_an_untrained_adapter_is_refused_but_not_after_one_small_step(tiny_hf, tmp_path, method):
    model = peft.get_peft_model(
        AutoModelForCausalLM.from_pretrained(tiny_hf), peft.LoraConfig(init_lora_weights=method)
    )
    model.save_pretrained(tmp_path / "adapter")
    with pytest.raises(ValueError, match="changes no weight"):
        merge(tmp_path / "adapter", tiny_hf, tmp_path / "merged")
    model(input_ids=TOKENS, labels=TOKENS).loss.backward()
    torch.optim.Adam(model.parameters(), lr=1e-5).step()
    model.save_pretrained(tmp_path / "adapter")
    merge(tmp_path / "adapter", tiny_hf, tmp_path / "merged")


def test_an_initialization_that_cannot_be_repeated_is_refused(tiny_hf, tmp_path):
    save_adapter(tiny_hf, tmp_path / "exact", init_lora_weights="pissa")
    merge(tmp_path / "exact", tiny_hf, tmp_path / "merged")
    save_adapter(tiny_hf, tmp_path / "random", init_lora_weights="pissa_niter_2")
    with pytest.raises(ValueError, match="cannot be repeated; merge the adapter where it was trained"):
        merge(tmp_path / "random", tiny_hf, tmp_path / "other")


def test_tensors_and_targets_of_unused_modules_are_counted(tmp_path, log_lines):
    save_tiny_llama(tmp_path / "base", num_hidden_layers=num_layers_of(small := MODELS["gemma4_small"]), **small)
    text = transformers.AutoConfig.from_pretrained(tmp_path / "base").get_text_config()
    vision = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "position_embedding_size": 16}
    config = transformers.Gemma4Config(text_config=text.to_dict(), vision_config=vision)
    (model := transformers.Gemma4ForConditionalGeneration(config)).save_pretrained(tmp_path / "base")
    trained = save_adapter(None, tmp_path / "adapter", model, target_modules=r".*language_model.*\.[qk]_proj")
    change(tmp_path / "adapter/adapter_config.json", target_modules=["q_proj", "k_proj"])
    modules = [
        f"language_model.layers.{text.num_hidden_layers - 1}.self_attn.k_proj",
        *(f"vision_tower.encoder.layers.0.self_attn.{part}_proj.linear" for part in "qk"),
    ]
    more = {"v_head.summary.weight": torch.ones(1, 8)}
    more |= {f"base_model.model.model.{name}.lora_{part}.weight": torch.ones(8, 8) for name in modules for part in "AB"}
    rewrite(tmp_path / "adapter/adapter_model.safetensors", lambda tensors: tensors | more)
    assert_merges_into(trained, tmp_path)
    assert [line.partition(" of the adapter")[0] for line in log_lines] == ["4 tensors", "3 tensors"]


def test_mxfp4_is_dequantized_without_the_quantizer_of_transformers(tmp_path, monkeypatch):
    sizes = {"hidden_size": 64, "intermediate_size": 32}
    base = save_tiny_llama(tmp_path / "base", **{**MODELS["gpt_oss"], **sizes})

    def in_mxfp4(tensors):
        for name in [name for name in tensors if name.endswith(BOTH)]:
            num_experts, num_inputs, num_outputs = tensors.pop(name).shape
            shape = num_experts, num_outputs, num_inputs // 32
            tensors[f"{name}_blocks"] = torch.randint(256, (*shape, 16), dtype=torch.uint8)
            tensors[f"{name}_scales"] = torch.full(shape, 122, dtype=torch.uint8)
        return tensors

    rewrite(base / "model.safetensors", in_mxfp4)
    change(base / "config.json", quantization_config={"quant_method": "mxfp4"})
    options = {"quantization_config": transformers.Mxfp4Config(dequantize=True), "attn_implementation": "eager"}
    trained = save_adapter(None, tmp_path / "adapter", AutoModelForCausalLM.from_pretrained(base, **options).float())
    monkeypatch.setattr("transformers.quantizers.quantizer_mxfp4.Mxfp4HfQuantizer.__init__", None)
    assert_merges_into(trained, tmp_path)


@pytest.mark.skipif(not HAS_LFM_3, reason="transformers does not know LFM3")
def test_the_gate_of_lfm3_has_the_name_that_vllm_knows_and_peft_renames(tmp_path):
    convert(base := save_tiny_llama(tmp_path / "base", **MODELS["lfm3"]), tmp_path / "base.nemo")
    randomize_(actor := adapted(tmp_path / "base.nemo"))
    actor.save_to(str(tmp_path / "lora.nemo"))
    export_adapters(tmp_path / "lora.nemo", tmp_path / "adapter")
    tensors = load_file(tmp_path / "adapter/adapter_model.safetensors")
    gates = {name: x for name, x in tensors.items() if ".self_attn.gate_proj." in name}
    assert gates and not any(".g_proj." in name for name in tensors)
    loaded = peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), tmp_path / "adapter")
    for name, tensor in gates.items():
        own = name.replace("gate_proj", "g_proj").replace(".weight", ".default.weight")
        assert torch.equal(loaded.get_parameter(own), tensor)
    # An adapter for the model's own code also has that name among its targets.
    file = tmp_path / "adapter/adapter_config.json"
    file.write_text(file.read_text().replace('"g_proj"', '"gate_proj"'))
    assert_merges_into(loaded, tmp_path)
