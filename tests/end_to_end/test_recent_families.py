"""Checkpoints of models whose layers differ: a run resumes from them, in another parallel layout too."""

import json

import pytest
import torch
from safetensors.torch import load_file

from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.convert.hf_to_nemo import convert
from tests.support.families import MODELS, num_layers_of
from tests.support.tiny import save_tiny_llama
from tests.support.training_runs import REWARD, run_script

MCORE = "model.optim.name=mcore_distributed_optim"
LORA = (
    "model.peft.peft_scheme=lora",
    "model.peft.lora_tuning.target_modules=[all]",
    "model.peft.lora_tuning.adapter_dim=4",
)
TP, PP = (("trainer.devices=2", f"model.{kind}_model_parallel_size=2") for kind in ("tensor", "pipeline"))
CASES = {
    "Qwen3.5 MoE, resumed with TP": ("qwen3_5_moe", (MCORE,), TP),
    "Nemotron-H, resumed with PP": ("nemotron_h", (), PP),
    "Gemma 4 small, resumed with PP": ("gemma4_small", (MCORE,), PP),
    "Gemma 4 small with LoRA, resumed with TP": ("gemma4_small", LORA, TP),
    "Gemma 4 MoE, resumed with TP": ("gemma4_moe", (MCORE,), TP),
    "LFM3, resumed with TP": ("lfm3", (MCORE,), TP),
    "gpt-oss": ("gpt_oss", (MCORE,), ()),
    "Qwen3.5 MoE with LoRA, resumed with TP": ("qwen3_5_moe", (*LORA, MCORE), TP),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", CASES)
def test_a_resumed_run_ends_with_the_weights_of_an_uninterrupted_one(tmp_path, case):
    name, settings, later = CASES[case]
    layers = {"num_hidden_layers": num_layers_of(MODELS[name])}
    convert(save_tiny_llama(tmp_path / "hf", **layers, **MODELS[name]), tmp_path / "tiny.nemo")
    for split in ("train", "val"):
        lines = [json.dumps({"text": f"the quick brown {split} {i}"}) + "\n" for i in range(8)]
        (tmp_path / f"{split}.jsonl").write_text("".join(lines))
    (tmp_path / "reward.py").write_text(REWARD)
    # with the default eps, Adam would magnify the rounding errors of another layout
    common = *settings, "model.optim.sched.min_lr=1e-3", "++model.optim.eps=1e-3", "trainer.rs.val_check_interval=1"
    for folder, more in (("whole", ()), ("resumed", ("trainer.rs.max_steps=1",)), ("resumed", later)):
        done = run_script(tmp_path, folder, *common, *more)
        assert done.returncode == 0, done.stderr[-3000:]

    weights = []
    for folder in ("whole", "resumed"):
        archive, is_lora = tmp_path / folder / "checkpoints/tiny.nemo", LORA[0] in settings
        base, lora_path = (tmp_path / "tiny.nemo", archive) if is_lora else (archive, None)
        export(base, tmp_path / f"{folder}_hf", lora_path=lora_path)
        weights.append(load_file(tmp_path / f"{folder}_hf/model.safetensors"))
    before = {key.replace("language_model.", ""): x for key, x in load_file(tmp_path / "hf/model.safetensors").items()}
    assert max((weights[0][key] - before[key]).abs().max() for key in before) > 1e-4
    torch.testing.assert_close(*weights, rtol=0, atol=1e-6 if later else 0)
