"""Archives of NeMo's own converter, whose RoPE scaling is not the original model's: recognised, explained, repaired."""

import shutil
import tarfile

import pytest
import torch
from omegaconf import OmegaConf
from transformers import LlamaForCausalLM

from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.errors import ConfigError
from nemo_aligner.models.rope_of_archives import check_rope_scaling
from tests.support.tiny import load_actor, save_tiny_llama

SIZES = {"num_layers": 32, "hidden_size": 4096}
LLAMA_3_1 = {**SIZES, "rotary_base": 500000.0, "max_position_embeddings": 131072}
SCALED = {"scale_positional_embedding": True}


def llama_3(factor: float) -> dict:
    return {
        "rope_type": "llama3", "factor": factor, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    }  # fmt: skip


WRONG = {
    "llama_2": ({**SIZES, "rotary_base": 10000, "max_position_embeddings": 4096, **SCALED}, None),
    "llama_3": ({**SIZES, "rotary_base": 500000.0, "max_position_embeddings": 8192, **SCALED}, None),
    "llama_2_linear": (
        {**SIZES, "rotary_base": 10000, "max_position_embeddings": 32768, **SCALED, "seq_len_interpolation_factor": 8},
        {"rope_type": "linear", "factor": 8.0},
    ),
    "llama_3.1_twice": ({**LLAMA_3_1, **SCALED, "seq_len_interpolation_factor": 8.0}, llama_3(8.0)),
    "llama_3.1_linearly": ({**LLAMA_3_1, "seq_len_interpolation_factor": 8.0}, llama_3(8.0)),
    "llama_3.2": ({**LLAMA_3_1, **SCALED, "seq_len_interpolation_factor": 32.0}, llama_3(32.0)),
    "llama_3.2_1b": ({**LLAMA_3_1, **SCALED, "num_layers": 16, "hidden_size": 2048}, llama_3(32.0)),
}
RIGHT = {
    "llama_3.1": {**LLAMA_3_1, **SCALED},
    "unscaled": {**SIZES, "rotary_base": 10000, "max_position_embeddings": 4096},
    "of_this_library": {**LLAMA_3_1, "rope_scaling": llama_3(8.0)},
}


@pytest.mark.parametrize(("stored", "scaling"), WRONG.values(), ids=WRONG)
def test_a_wrong_scaling_is_explained_and_repaired_on_request(log_lines, stored, scaling):
    stored = OmegaConf.create(stored)
    cfg = stored.copy()
    check_rope_scaling(stored, cfg, "the archive")
    assert cfg == stored and len(log_lines) == 1
    assert log_lines[0].startswith("the archive: NeMo's converter scaled this model's RoPE wrongly (scale_positional_")
    assert "model.repair_rope_scaling=True" in log_lines[0]
    check_rope_scaling(stored, OmegaConf.merge(cfg, {"repair_rope_scaling": False}), "the archive")
    repaired = OmegaConf.merge(cfg, {"repair_rope_scaling": True})
    check_rope_scaling(stored, repaired, "the archive")
    assert len(log_lines) == 1
    assert (repaired.rope_scaling, repaired.scale_positional_embedding, repaired.seq_len_interpolation_factor) == (
        scaling, False, None
    )  # fmt: skip
    check_rope_scaling(repaired, repaired.copy(), "an archive of the repaired model")
    assert len(log_lines) == 1


@pytest.mark.parametrize("stored", RIGHT.values(), ids=RIGHT)
def test_a_right_scaling_is_left_alone(log_lines, stored):
    stored = OmegaConf.create(stored)
    cfg = OmegaConf.merge(stored, {"repair_rope_scaling": True})
    check_rope_scaling(stored, cfg, "the archive")
    assert cfg == stored and log_lines == []


def test_two_ways_to_scale_are_refused():
    cfg = OmegaConf.create({"rope_scaling": llama_3(8.0), **SCALED})
    with pytest.raises(ConfigError, match=r"excludes model\.scale_positional_embedding and model\.seq_len_inter"):
        check_rope_scaling(cfg, cfg, "the archive")


def test_a_repaired_archive_has_the_logits_of_its_source(tmp_path):
    config = {"rope_theta": 500000.0, "rope_scaling": llama_3(8.0), "max_position_embeddings": 131072, "head_dim": 64}
    folder = save_tiny_llama(tmp_path / "hf", num_hidden_layers=1, **config)
    convert(folder, tmp_path / "model.nemo")
    with tarfile.open(tmp_path / "model.nemo") as archive:
        archive.extractall(tmp_path / "as_nemo", filter="data")
    cfg = OmegaConf.load(tmp_path / "as_nemo/model_config.yaml")
    del cfg.rope_scaling
    cfg.update({**SCALED, "seq_len_interpolation_factor": 8.0})
    OmegaConf.save(cfg, tmp_path / "as_nemo/model_config.yaml")
    tokens = torch.randint(300, (1, 512), generator=torch.Generator().manual_seed(0))
    with torch.no_grad():
        expected = LlamaForCausalLM.from_pretrained(folder)(tokens).logits

    def error(path, **overrides) -> float:
        actor = load_actor(path, encoder_seq_length=512, **overrides)
        actor.prepare_for_inference()
        with torch.no_grad():
            logits = actor.model(tokens, torch.arange(512)[None], None, labels=None)
        actor.finish_inference()
        actor.save_to(str(tmp_path / "saved.nemo"))
        return (logits - expected).abs().max().item()

    assert error(tmp_path / "as_nemo") > 0.1
    assert error(tmp_path / "as_nemo", repair_rope_scaling=True) <= 1e-4
    shutil.rmtree(tmp_path / "as_nemo")
    assert error(tmp_path / "saved.nemo") <= 1e-4
