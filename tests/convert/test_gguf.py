"""GGUF files: the same model and the same tokens as the folder they were made from, or a refusal."""

import inspect
import re

import numpy as np
import pytest
import sentencepiece
import torch
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers
from transformers import (
    AutoTokenizer,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
    Qwen2Config,
    Qwen2ForCausalLM,
    Qwen3Config,
    Qwen3ForCausalLM,
)
from transformers.convert_slow_tokenizer import Qwen2Converter, TikTokenConverter

from nemo_aligner.convert.gguf_tokenizer import tokenizer_of
from nemo_aligner.convert.hf_source import open_source
from nemo_aligner.convert.hf_to_nemo import convert
from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from tests.support.gguf_files import CONTROL, NORMAL, save_gguf
from tests.support.texts import CORPUS, TEXTS
from tests.support.tiny import save_tiny_llama


def by(words: Regex):
    as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    return pre_tokenizers.Sequence([pre_tokenizers.Split(words, "isolated"), as_bytes])


def splitting() -> dict:
    """llama.cpp's name -> pre-tokenizer, normalizer and `ignore_merges` of the original."""
    qwen2 = Qwen2Converter(None).converted({"a": 0, "b": 1, "ab": 2}, [("a", "b")])
    words = pre_tokenizers.ByteLevel(add_prefix_space=False)
    llama_3 = Regex(inspect.signature(TikTokenConverter.__init__).parameters["pattern"].default)
    # transformers puts this pattern in the place of a wrong one that some folders have
    fix = inspect.getsource(PreTrainedTokenizerFast._patch_mistral_regex)
    tekken = Regex(re.search(r'tokenizers\.Regex\(\s*r"(.*)"\s*\)', fix)[1])
    return {
        "gpt-2": (words, None, False),
        "smollm": (pre_tokenizers.Sequence([pre_tokenizers.Digits(True), words]), None, False),
        "llama-bpe": (by(llama_3), None, True),
        "qwen2": (qwen2.pre_tokenizer, normalizers.NFC(), False),
        "tekken": (by(tekken), None, True),
    }


@pytest.mark.parametrize("name", ["gpt-2", "smollm", "llama-bpe", "qwen2", "tekken"])
def test_tokens_are_those_of_the_original_tokenizer(tmp_path, name):
    pre_tokenizer, normalizer, ignore_merges = splitting()[name]
    tokenizer = Tokenizer(models.BPE(ignore_merges=ignore_merges))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizer, decoders.ByteLevel()
    if normalizer is not None:
        tokenizer.normalizer = normalizer
    trainer = trainers.BpeTrainer(
        vocab_size=1500, special_tokens=["<|im_start|>", "<|im_end|>"], show_progress=False,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
    )  # fmt: skip
    tokenizer.train_from_iterator([*CORPUS, *TEXTS], trainer)
    tokenizer.add_tokens(["<think>", "</think>"])
    original = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<|im_end|>", bos_token="<|im_start|>")
    original.save_pretrained(save_tiny_llama(tmp_path / "hf", num_hidden_layers=1, vocab_size=1504))
    file = save_gguf(tmp_path / "hf", tmp_path / "model.gguf", **{"tokenizer.ggml.pre": name})
    found = open_source(file).tokenizer()
    assert len(found) == len(original) and found.eos_token == "<|im_end|>"
    for text in [*TEXTS, *CORPUS]:
        expected = original(text, add_special_tokens=False).input_ids
        assert found(text, add_special_tokens=False).input_ids == expected, text
        assert found.decode(expected) == original.decode(expected)
    begins = name in ("llama-bpe", "tekken")
    assert found("a").input_ids[:-1] == ([original.bos_token_id] if begins else [])


def test_sentence_piece_s_tokens_are_its_own(tmp_path):
    (tmp_path / "corpus").write_text("\n".join([*CORPUS, *TEXTS]))
    sentencepiece.SentencePieceTrainer.train(
        input=str(tmp_path / "corpus"), model_prefix=str(tmp_path / "tokenizer"), vocab_size=900, model_type="bpe",
        byte_fallback=True, unk_id=0, bos_id=1, eos_id=2, pad_id=-1, split_digits=True, minloglevel=2,
        normalization_rule_name="identity", remove_extra_whitespaces=False, user_defined_symbols=["<think>"],
        character_coverage=0.98,
    )  # fmt: skip
    model = sentencepiece.SentencePieceProcessor(str(tmp_path / "tokenizer.model"))
    ids = range(model.vocab_size())
    kinds = [(2, model.is_unknown), (CONTROL, model.is_control), (6, model.is_byte), (4, lambda i: i == 3)]
    values = {
        "model": "llama", "pre": "default", "tokens": [model.id_to_piece(i) for i in ids],
        "scores": [model.get_score(i) for i in ids], "bos_token_id": 1, "eos_token_id": 2, "unknown_token_id": 0,
        "token_type": [next((kind for kind, holds in kinds if holds(i)), NORMAL) for i in ids],
    }  # fmt: skip
    found = tokenizer_of({f"tokenizer.ggml.{key}": value for key, value in values.items()}, "file")
    assert found("a").input_ids[0] == 1
    for text in [*TEXTS, *CORPUS]:
        if "<" in text:  # it may have tokens after which transformers begins a new word
            continue
        assert found(text, add_special_tokens=False).input_ids == model.encode(text), text


@pytest.mark.parametrize(
    ("classes", "config"),
    [
        ((LlamaForCausalLM, LlamaConfig), {"attention_bias": True, "tie_word_embeddings": False}),
        ((Qwen2ForCausalLM, Qwen2Config), {}),
        ((Qwen3ForCausalLM, Qwen3Config), {"head_dim": 32}),
    ],
    ids=["llama", "qwen2", "qwen3"],
)
def test_a_file_is_the_model_it_was_made_from(tmp_path, classes, config):
    model_class, config_class = classes
    folder = save_tiny_llama(
        tmp_path / "hf", num_hidden_layers=2, model_class=model_class, config_class=config_class, **config
    )
    file = open_source(save_gguf(folder, tmp_path / "model.gguf"))
    source = open_source(folder)
    assert file.config.settings() == source.config.settings() | {"init_method_std": 0.02}
    for name in model_class.from_pretrained(folder).state_dict():
        if name != "lm_head.weight" or not source.config.hf.tie_word_embeddings:
            assert torch.equal(file.tensor(name), source.tensor(name)), name


LLAMA_3_2 = {
    "rope_type": "llama3", "factor": 32.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}  # fmt: skip


def test_llama_3_s_scaling_is_found_in_its_frequencies(tmp_path):
    from transformers.models.llama.modeling_llama import LlamaRotaryEmbedding

    folder = save_tiny_llama(tmp_path / "hf", num_hidden_layers=1, rope_theta=5e5, head_dim=64)
    config = LlamaConfig.from_pretrained(folder)
    plain = LlamaRotaryEmbedding(config).inv_freq
    config.rope_parameters |= LLAMA_3_2
    factors = (plain / LlamaRotaryEmbedding(config).inv_freq).numpy().astype(np.float32)
    file = save_gguf(folder, tmp_path / "a.gguf", tensors={"rope_freqs.weight": factors})
    assert open_source(file).config.settings()["rope_scaling"] == LLAMA_3_2
    factors[3] = 7
    with pytest.raises(ValueError, match=r"rope_freqs\.weight scales RoPE otherwise than Llama 3\.1 does"):
        open_source(save_gguf(folder, tmp_path / "b.gguf", tensors={"rope_freqs.weight": factors}))


@pytest.mark.parametrize(
    ("metadata", "scaling"),
    [
        ({"type": "linear", "factor": 4.0}, {"rope_type": "linear", "factor": 4.0}),
        (
            {"type": "yarn", "factor": 4.0, "original_context_length": 32},
            {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32},
        ),
        ({"type": "none"}, None),
    ],
    ids=["linear", "yarn", "none"],
)
def test_scaling_in_the_metadata(tiny_hf, tmp_path, metadata, scaling):
    metadata = {f"llama.rope.scaling.{key}": value for key, value in metadata.items()}
    file = save_gguf(tiny_hf, tmp_path / "model.gguf", **metadata)
    assert open_source(file).config.settings()["rope_scaling"] == scaling


@pytest.mark.parametrize(
    ("metadata", "message"),
    [
        ({"llama.expert_count": 8}, r"llama\.expert_count is 8: this library does not know it, and it may change"),
        (
            {"llama.rope.scaling.type": "dynamic", "llama.rope.scaling.factor": 2.0},
            "rope_scaling is .*dynamic.*: of RoPE's kinds of scaling",
        ),
        ({"llama.rope.dimension_count": 8}, r"llama\.rope\.dimension_count must equal the channels of a head, 16"),
        ({"llama.rope.freq_base": 5e5, "llama.context_length": 131072}, "a Llama 3.1 made before llama.cpp knew"),
        ({"split.count": 2}, "one of 2 parts; merge them"),
        ({"tokenizer.ggml.pre": "falcon"}, r"splits text by 'falcon', for which .* --tokenizer$"),
        ({"tokenizer.ggml.pre": None}, r"splits text by 'gpt2', for which .* --tokenizer$"),
    ],
)
def test_what_the_library_does_not_know_is_refused_by_name(tiny_hf, tmp_path, metadata, message):
    file = save_gguf(tiny_hf, tmp_path / "model.gguf", **metadata)
    with pytest.raises(ValueError, match=rf"^{file}: .*{message}"):
        convert(file, tmp_path / "never.nemo")


def test_a_folder_s_tokenizer_may_take_the_place_of_an_unknown_one(tiny_hf, tmp_path):
    file = save_gguf(tiny_hf, tmp_path / "model.gguf", **{"tokenizer.ggml.pre": "falcon"})
    convert(file, tmp_path / "model.nemo", tokenizer_path=tiny_hf)
    ids = load_tokenizer(tmp_path / "model.nemo").text_to_ids("the lazy dog")
    assert ids == AutoTokenizer.from_pretrained(tiny_hf)("the lazy dog").input_ids


def test_every_end_token_ends_a_response(tiny_hf, tmp_path):
    file = save_gguf(tiny_hf, tmp_path / "model.gguf", **{"tokenizer.ggml.eot_token_id": 5})
    assert open_source(file).generation_config == {"eos_token_id": [0, 5]}
