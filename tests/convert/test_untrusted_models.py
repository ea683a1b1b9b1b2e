"""A downloaded model runs no code, and reads and writes no files outside its folder; see SECURITY.md."""

import json
import shutil
import tarfile

import pytest
from nemo.collections.nlp.modules.common.tokenizer_utils import get_nmt_tokenizer
from omegaconf import OmegaConf

from nemo_aligner.convert.export import nemo_to_hf
from nemo_aligner.convert.hf_source import folder_tokenizer, open_source
from nemo_aligner.errors import ConfigError


def update_json(file, **changes):
    content = json.loads(file.read_text()) | changes
    file.write_text(json.dumps({key: value for key, value in content.items() if value is not None}))


@pytest.fixture
def folder(tiny_hf, tmp_path):
    return shutil.copytree(tiny_hf, tmp_path / "model")


@pytest.fixture
def extracted(tiny_nemo, tmp_path):
    with tarfile.open(tiny_nemo) as archive:
        archive.extractall(tmp_path / "extracted", filter="data")
    return tmp_path / "extracted"


@pytest.mark.parametrize(
    "load", [folder_tokenizer, lambda path: get_nmt_tokenizer("huggingface", str(path))], ids=["folder", "NeMo"]
)
def test_custom_code_of_a_tokenizer_is_never_run(folder, tmp_path, monkeypatch, load):
    monkeypatch.setattr("builtins.input", lambda prompt: "y")
    (folder / "custom.py").write_text(f"open({str(tmp_path / 'marker')!r}, 'w')")
    update_json(folder / "config.json", model_type="custom", auto_map={"AutoConfig": "custom.Config"})
    auto_map = {"AutoTokenizer": [None, "custom.Custom"]}
    update_json(folder / "tokenizer_config.json", backend=None, tokenizer_class="Custom", auto_map=auto_map)
    with pytest.raises(ValueError):
        load(folder)
    assert not (tmp_path / "marker").exists()


@pytest.mark.parametrize("is_absolute", [True, False])
def test_weight_map_cannot_leave_the_folder(folder, tmp_path, is_absolute):
    outside = (folder / "model.safetensors").rename(tmp_path / "other.safetensors")
    weight_map = {"model.norm.weight": str(outside) if is_absolute else "../other.safetensors"}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))
    with pytest.raises(ValueError, match=r"weight_map names .*other.safetensors'; it may only name files in"):
        open_source(folder)


def test_template_names_cannot_leave_the_export(extracted, tmp_path):
    (file,) = extracted.glob("*tokenizer_config.json")
    update_json(file, chat_template=[{"name": str(tmp_path / "outside"), "template": "text"}])
    with pytest.raises(ConfigError, match="chat template name"):
        nemo_to_hf.export(extracted, tmp_path / "exported")
    assert not (tmp_path / "outside.jinja").exists() and not (tmp_path / "exported").exists()


def test_only_known_keys_of_an_archive_reach_transformers(extracted, monkeypatch, tmp_path):
    cfg = OmegaConf.load(extracted / "model_config.yaml")
    unknown = dict.fromkeys(("_attn_implementation_internal", "_attn_implementation", "auto_map"), "eager")
    cfg.hf_config.update(unknown)
    OmegaConf.save(cfg, extracted / "model_config.yaml")
    seen, build = set(), nemo_to_hf.build_config
    monkeypatch.setattr(nemo_to_hf, "build_config", lambda kind, values: seen.update(values) or build(kind, values))
    nemo_to_hf.export(extracted, tmp_path / "exported")
    assert "eos_token_id" in seen and seen.isdisjoint(unknown)
