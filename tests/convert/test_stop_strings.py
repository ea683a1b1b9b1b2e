"""transformers stops an exported model where its run stopped."""

import json
import shutil

import pytest
import torch
from omegaconf import OmegaConf
from tokenizers import Tokenizer, models
from transformers import AutoModelForCausalLM, AutoTokenizer, LogitsProcessorList, PreTrainedTokenizerFast

from nemo_aligner.convert.export.stop_strings import add_stop_strings
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer

TEXT = "one two three<|turn|> four five six"


def run_with(*end_strings):
    return OmegaConf.create({"rs": {"sampling_params": {"end_strings": end_strings}}})


@pytest.fixture
def export(tiny_hf, tmp_path):
    folder = shutil.copytree(tiny_hf, tmp_path / "export")
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(["<|turn|>"], special_tokens=True)
    return folder, tokenizer


@pytest.mark.parametrize("with_all", [False, True])
@pytest.mark.parametrize(("stop", "last"), [("<|turn|>", "<|turn|>"), ("w", "w"), ("ur fi", "fi")])
def test_generate_stops(export, stop, last, with_all):
    folder, tokenizer = export
    add_stop_strings(folder, run_with(stop), tokenizer, with_all)
    to_pass = json.loads((folder / "generation_config.json").read_text()).get("stop_strings_of_run")
    options = {"tokenizer": tokenizer, **({} if with_all else {"stop_strings": to_pass})} if to_pass else {}
    ids = tokenizer(TEXT).input_ids

    def dictate(tokens, logits):
        return logits.index_fill(1, torch.tensor([ids[tokens.size(1)]]), 1e9)

    found = AutoModelForCausalLM.from_pretrained(folder).generate(
        torch.tensor([ids[:1]]), max_new_tokens=len(ids) - 1, logits_processor=LogitsProcessorList([dictate]),
        **options,
    )[0].tolist()  # fmt: skip
    assert last in tokenizer.decode(found) and last not in tokenizer.decode(found[:-1])


def test_default_strings_change_nothing_and_our_commands_ignore_the_ids_of_characters(export):
    folder, tokenizer = export
    file = folder / "generation_config.json"
    before = file.read_text()
    add_stop_strings(folder, run_with("<|endoftext|>", "<extra_id_1>"), tokenizer)
    assert file.read_text() == before
    for stops in (["w", "ing ", "<|turn|>"], ["."]):  # a second run replaces those of the first
        add_stop_strings(folder, run_with(*stops), tokenizer)
    assert "ing " not in file.read_text()
    assert json.loads(file.read_text())["eos_token_id"] == [0, tokenizer.convert_tokens_to_ids(".")]
    assert load_tokenizer(folder).end_ids == [0]
    add_stop_strings(folder, run_with("<|endoftext|>"), tokenizer)
    assert json.loads(file.read_text())["eos_token_id"] == [0]


def test_a_vocabulary_of_words(export):
    words = Tokenizer(models.WordLevel({"<unk>": 0, "one": 1, ".": 2}, unk_token="<unk>"))
    add_stop_strings(export[0], run_with("."), PreTrainedTokenizerFast(tokenizer_object=words, unk_token="<unk>"))
    assert json.loads((export[0] / "generation_config.json").read_text())["eos_token_id"] == [0, 2]


def test_a_character_that_is_an_added_token_also_stops_within_others(export):
    folder, tokenizer = export
    tokenizer.add_tokens(["\n", "\n\n"])
    add_stop_strings(folder, run_with("\n"), tokenizer)
    ids = json.loads((folder / "generation_config.json").read_text())["eos_token_id"]
    assert {tokenizer.decode([each]) for each in ids[1:]} == {"\n", "\n\n"}


def test_plain_generate_works_and_the_export_says_what_to_pass(export, log_lines):
    folder, tokenizer = export
    add_stop_strings(folder, run_with("</answer>"), tokenizer)
    assert AutoModelForCausalLM.from_pretrained(folder).generate(torch.tensor([[5]]), max_new_tokens=1).shape == (1, 2)
    assert "stop=['</answer>']" in log_lines[-1]


@pytest.mark.parametrize(("with_all", "expected"), [(False, {"\n", "\n}"}), (True, {"\n", "\n}", '"}\n'})])
def test_a_server_that_drops_the_eos_token_loses_no_text(export, with_all, expected):
    folder, tokenizer = export
    tokenizer.add_tokens(['"}\n', "\n}"])
    add_stop_strings(folder, run_with("\n"), tokenizer, with_all)
    config = json.loads((folder / "generation_config.json").read_text())
    assert {tokenizer.decode([each]) for each in config["eos_token_id"][1:]} == expected
    assert config.get("stop_strings_of_run") == (None if with_all else ["\n"])
