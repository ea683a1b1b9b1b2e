"""Tiny models in folders as transformers 4 published them."""

import base64
import json
from pathlib import Path

import sentencepiece
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from nemo_aligner.models.nlp.gpt.folder_tokenizer import MISTRAL_WORDS
from nemo_aligner.testing.tiny_models import END
from tests.support.texts import CORPUS, TEXTS
from tests.support.tiny import save_tiny_llama

SIZE = 900
TEMPLATE = "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}assistant:"


def save_like_llama_2(folder: Path, **config) -> Path:
    """A folder as Llama 2, Vicuna or Mistral have it: no tokenizer.json, and special tokens that are normalized."""
    save_tiny_llama(folder, num_hidden_layers=1, vocab_size=SIZE)
    for file in folder.glob("*token*"):
        file.unlink()
    (folder / "corpus").write_text("\n".join([*CORPUS, *TEXTS]))
    sentencepiece.SentencePieceTrainer.train(
        input=str(folder / "corpus"), model_prefix=str(folder / "tokenizer"), vocab_size=SIZE, model_type="bpe",
        byte_fallback=True, unk_id=0, bos_id=1, eos_id=2, pad_id=-1, split_digits=True, minloglevel=2,
        normalization_rule_name="identity", remove_extra_whitespaces=False, character_coverage=0.98,
        control_symbols=["[INST]", "[/INST]"] if not config["legacy"] else [],
    )  # fmt: skip
    special = {
        token_id: {"content": token, "special": True, "normalized": config["legacy"], "lstrip": False,
                   "rstrip": False, "single_word": False}
        for token_id, token in enumerate(["<unk>", "<s>", "</s>", *([] if config["legacy"] else ["[INST]", "[/INST]"])])
    }  # fmt: skip
    content = {
        "tokenizer_class": "LlamaTokenizer", "bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>",
        "add_bos_token": True, "add_eos_token": False, "added_tokens_decoder": special, **config,
    }  # fmt: skip
    (folder / "tokenizer_config.json").write_text(json.dumps(content))
    return folder


def save_like_gpt2(folder: Path, template_file: bool = False, splits_digits: bool = False) -> Path:
    """A Llama with the class GPT2Tokenizer. With `splits_digits`, as for SmolLM2, that class is only borrowed."""
    save_tiny_llama(folder, num_hidden_layers=1, vocab_size=SIZE)
    tokenizer, as_bytes = Tokenizer(models.BPE()), pre_tokenizers.ByteLevel(add_prefix_space=False)
    digits = pre_tokenizers.Digits(individual_digits=True)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([digits, as_bytes]) if splits_digits else as_bytes
    tokenizer.decoder = decoders.ByteLevel()
    options = {"special_tokens": [END], "initial_alphabet": as_bytes.alphabet(), "show_progress": False}
    tokenizer.train_from_iterator(
        [*CORPUS, *TEXTS, *["a  7\n\n 7"] * 99], trainers.BpeTrainer(vocab_size=SIZE, **options)
    )
    tokenizer.save(str(folder / "tokenizer.json"))
    tokenizer.model.save(str(folder))
    roles = dict.fromkeys(("bos_token", "eos_token", "unk_token", "pad_token"), END)
    template = {} if template_file else {"chat_template": TEMPLATE}
    (folder / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": "GPT2Tokenizer", **roles, **template}))
    (folder / "special_tokens_map.json").write_text(json.dumps(roles))
    if template_file:
        (folder / "chat_template.jinja").write_text(TEMPLATE)
    config = json.loads((folder / "config.json").read_text())
    config |= {"rope_theta": config.pop("rope_parameters")["rope_theta"], "torch_dtype": config.pop("dtype")}
    (folder / "config.json").write_text(json.dumps({**config, "pretraining_tp": 1, "is_llama_config": True}, indent=4))
    return folder


def save_tekken(folder, version: str):
    """A small tekken.json, which lists more tokens than the model has."""
    joined = [
        "th", "he", "in", "er", "an", "the", "ing", "and", "re", "on", "hel", "lo", "hello", "Wo", "rld", "World", "12",
        "\u0439\u0446", "aa", "aaaa",
    ]  # fmt: skip
    tokens = [bytes([number]) for number in range(256)] + [text.encode() for text in joined] + [b" hello", b"beyond"]
    special = ["<unk>", "<s>", "</s>", "[INST]", "[/INST]"]
    content = {
        "config": {
            "pattern": MISTRAL_WORDS, "version": version, "num_vocab_tokens": len(tokens),
            "default_vocab_size": 10 + len(tokens) - 1, "default_num_special_tokens": 10,
        },
        "vocab": [
            {"rank": rank, "token_bytes": base64.b64encode(token).decode(), "token_str": None}
            for rank, token in enumerate(tokens)
        ],
        "special_tokens": [
            {"rank": rank, "token_str": token, "is_control": True} for rank, token in enumerate(special)
        ],
    }  # fmt: skip
    (folder / "tekken.json").write_text(json.dumps(content))
    return folder
