"""Models with a SentencePiece vocabulary: a text has the original's tokens in the archive, and after the way back."""

import json
from pathlib import Path

import pytest
import sentencepiece
import transformers
from transformers import AutoTokenizer

from nemo_aligner.convert.export.nemo_to_hf import export
from nemo_aligner.convert.hf_source import folder_tokenizer
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from tests.support.gguf_files import CONTROL, NORMAL, save_gguf
from tests.support.published_folders import SIZE, save_like_llama_2
from tests.support.texts import CORPUS, TEXTS

TURNS = ["[INST] Hi there [/INST] Hello</s>", "<s>[INST] Hi[/INST]Hello</s>[INST]x", "a</s>  b", "hello"]


def in_gguf(folder: Path, kind_of_unknown: int) -> dict:
    """The vocabulary as llama.cpp's converter writes it."""
    model = sentencepiece.SentencePieceProcessor(str(folder / "tokenizer.model"))
    ids = range(model.vocab_size())
    kinds = [(kind_of_unknown, model.is_unknown), (CONTROL, model.is_control), (6, model.is_byte)]
    values = {
        "model": "llama", "pre": "default", "tokens": [model.id_to_piece(i) for i in ids], "merges": None,
        "scores": [model.get_score(i) for i in ids], "bos_token_id": 1, "eos_token_id": 2, "unknown_token_id": 0,
        "token_type": [next((kind for kind, holds in kinds if holds(i)), NORMAL) for i in ids],
    }  # fmt: skip
    return {f"tokenizer.ggml.{key}": value for key, value in values.items()}


def reference(folder: Path):
    """transformers' tokenizer. Version 5 lacks the legacy mode, which is compared with SentencePiece below."""
    is_legacy = json.loads((folder / "tokenizer_config.json").read_text())["legacy"]
    return folder_tokenizer(folder) if is_legacy else AutoTokenizer.from_pretrained(folder)


def ids_of(tokenizer, texts=(*TEXTS, *TURNS, *CORPUS)) -> list[list[int]]:
    return [tokenizer(text).input_ids for text in texts]


@pytest.mark.parametrize(
    "config",
    [{"legacy": True}, {"legacy": True, "add_prefix_space": True}, {"legacy": False}],
    ids=["llama-2", "prefix", "mistral-0.3"],
)
def test_from_a_folder_and_back(tmp_path, config):
    folder = save_like_llama_2(tmp_path / "hf", **config)
    original = ids_of(reference(folder))
    convert(folder, tmp_path / "model.nemo")
    assert ids_of(load_tokenizer(tmp_path / "model.nemo").tokenizer) == original
    export(tmp_path / "model.nemo", tmp_path / "exported")
    assert ids_of(AutoTokenizer.from_pretrained(tmp_path / "exported")) == original


def test_legacy_tokens_are_those_of_sentencepiece(tmp_path):
    folder = save_like_llama_2(tmp_path / "hf", legacy=True)
    encode = sentencepiece.SentencePieceProcessor(str(folder / "tokenizer.model")).encode
    tokenizer, texts = folder_tokenizer(folder), [" leading", "  two", *CORPUS]
    assert ids_of(tokenizer, texts) == [[1, *encode(text)] for text in texts]
    assert ids_of(tokenizer, ["a</s> b</s>c"]) == [[1, *encode("a"), 2, *encode(" b"), 2, *encode("c")]]


@pytest.mark.parametrize("legacy", [True, False], ids=["llama-2", "mistral-0.3"])
def test_what_transformers_5_saves_is_read(tmp_path, legacy):
    folder = save_like_llama_2(tmp_path / "hf", legacy=legacy)
    for kind in ["AutoTokenizer", "LlamaTokenizer", "GemmaTokenizer", "PreTrainedTokenizerFast"]:
        tokenizer = getattr(transformers, kind).from_pretrained(folder)
        tokenizer.save_pretrained(tmp_path / kind)
        assert ids_of(folder_tokenizer(tmp_path / kind)) == ids_of(tokenizer), kind


@pytest.mark.parametrize("legacy", [True, False], ids=["llama-2", "mistral-0.3"])
@pytest.mark.parametrize("kind_of_unknown", [2, CONTROL], ids=["2023", "2024"])
def test_from_a_gguf_file(tmp_path, legacy, kind_of_unknown):
    folder = save_like_llama_2(tmp_path / "hf", legacy=legacy)
    file = save_gguf(folder, tmp_path / "model.gguf", **in_gguf(folder, kind_of_unknown))
    convert(file, tmp_path / "model.nemo")
    original = reference(folder)
    assert ids_of(load_tokenizer(tmp_path / "model.nemo").tokenizer) == ids_of(original)


def test_a_gguf_file_without_scores_is_refused(tmp_path):
    folder = save_like_llama_2(tmp_path / "hf", legacy=True)
    metadata = in_gguf(folder, CONTROL) | {"tokenizer.ggml.scores": [-1000.0] * SIZE}
    file = save_gguf(folder, tmp_path / "model.gguf", **metadata)
    with pytest.raises(ValueError, match=rf"^{file}: the file has no scores of its tokens, for which .* --tokenizer$"):
        convert(file, tmp_path / "never.nemo")


def test_special_tokens_beyond_the_embeddings_are_left_out(tmp_path):
    folder = save_like_llama_2(tmp_path / "hf", legacy=True)
    original = reference(folder)
    (folder / "added_tokens.json").write_text(json.dumps({"<pad>": SIZE}))
    content = json.loads((folder / "tokenizer_config.json").read_text())
    del content["added_tokens_decoder"]
    (folder / "tokenizer_config.json").write_text(json.dumps({**content, "pad_token": "<pad>"}))
    assert len(AutoTokenizer.from_pretrained(folder)) == SIZE + 1
    convert(folder, tmp_path / "model.nemo")
    found = load_tokenizer(tmp_path / "model.nemo").tokenizer
    assert len(found) == SIZE and found.pad_token is None
    assert ids_of(found) == ids_of(original)
