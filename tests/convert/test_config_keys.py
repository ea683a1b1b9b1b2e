"""A key of config.json is accepted if transformers does not read it."""

import json
import shutil

import pytest
import torch
import transformers

from nemo_aligner.convert.hf_source import open_source
from nemo_aligner.convert.read_keys import read_keys
from nemo_aligner.convert.source_config import read_config, text_config
from tests.support.families import MODELS, num_layers_of
from tests.support.tiers import exhaustive_except
from tests.support.tiny import save_tiny_llama

NOTES = {"block__name_mlp": "merged", "ffn_te_autocast": False, "training_steps": 9, "name": "mine", "dropout": 0.1}


@pytest.mark.parametrize("name", exhaustive_except(list(MODELS), "llama_3"))
def test_every_key_that_a_running_model_reads_is_known(name, tmp_path, monkeypatch):
    folder = save_tiny_llama(tmp_path / "hf", num_hidden_layers=num_layers_of(MODELS[name]), **MODELS[name])
    raw = text_config(json.loads((folder / "config.json").read_text()))
    plain, noted = read_config(raw, name), read_config({**raw, **NOTES}, name)
    assert noted.settings() == plain.settings() and set(noted.unread_keys) == NOTES.keys()

    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    kind, seen = type(model.config.get_text_config()), set()
    look_up = kind.__getattribute__
    monkeypatch.setattr(kind, "__getattribute__", lambda config, key: seen.add(key) or look_up(config, key))
    model(torch.arange(1, 9)[None], use_cache=True)
    type(model)(model.config)
    monkeypatch.undo()
    assert "hidden_size" in seen or "n_embd" in seen
    others = ("_", "output_", "vision_", "base_model_")  # further outputs, images, and how to shard the model
    keys = {key for key in seen if not key.startswith(others) and not callable(getattr(kind, key, None))}
    assert keys - read_keys(raw["model_type"]) == set()


def test_ignored_keys_are_named_once(tiny_hf, tmp_path, log_lines):
    file = shutil.copytree(tiny_hf, tmp_path / "hf") / "config.json"
    config = json.loads(file.read_text())
    rope = {**config["rope_parameters"], "tuned_by": "me"}
    file.write_text(json.dumps({**config, "rope_parameters": rope, "embedding_multiplier": 12.0}))
    assert open_source(file.parent).config.settings() == open_source(tiny_hf).config.settings()
    (line,) = log_lines
    assert line.endswith("embedding_multiplier, tuned_by")
