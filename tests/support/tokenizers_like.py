"""Small tokenizers that split texts, and put them together again, as those of well-known models do."""

from pathlib import Path

import sentencepiece
from nemo.collections.common.tokenizers.sentencepiece_tokenizer import SentencePieceTokenizer
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from nemo_aligner.models.nlp.gpt.hf_tokenizer import load_tokenizer
from nemo_aligner.testing.tiny_models import TEXTS

END = "<|endoftext|>"
LEARNED = [*TEXTS, *['<answer>42</answer>\n\nHe said: "no."\nSTOP'] * 9]
# Punctuation and the new lines after it make one word, and so can make one token.
WORDS = r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+"


def llama_3(folder: Path):
    """Bytes as characters; a token may go on after the end of a tag."""
    tokenizer = Tokenizer(models.BPE())
    split = pre_tokenizers.Split(Regex(WORDS), "isolated")
    as_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([split, as_bytes])
    tokenizer.decoder = decoders.ByteLevel()
    return _trained(tokenizer, folder, [END], pre_tokenizers.ByteLevel.alphabet())


def llama_2(folder: Path):
    """Characters without a token, such as the new line, are bytes; a run of bytes that is no text is all "\ufffd"."""
    tokenizer = Tokenizer(models.BPE(byte_fallback=True))
    tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    tokenizer.decoder = decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    )
    return _trained(tokenizer, folder, [END, *(f"<0x{byte:02X}>" for byte in range(256))], [])


def _trained(tokenizer: Tokenizer, folder: Path, first_tokens: list[str], alphabet: list[str]):
    texts = LEARNED if alphabet else [text.replace("\n", "") for text in LEARNED]
    trainer = trainers.BpeTrainer(
        vocab_size=400, special_tokens=first_tokens, initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(texts, trainer)
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END).save_pretrained(folder)
    return load_tokenizer(folder)


def sentence_piece(folder: Path, legacy: bool = False):
    """`legacy` is the mode that NeMo's GPT models use by default; it strips every text."""
    (folder / "texts").write_text("\n".join(LEARNED))
    sentencepiece.SentencePieceTrainer.train(
        input=str(folder / "texts"), model_prefix=str(folder / "tokenizer"), vocab_size=330, model_type="bpe",
        byte_fallback=True, normalization_rule_name="identity", remove_extra_whitespaces=False, minloglevel=2,
    )  # fmt: skip
    tokenizer = SentencePieceTokenizer(str(folder / "tokenizer.model"), legacy=legacy)
    if legacy:
        tokenizer.add_special_tokens({"eos_token": "</s>"})
    return tokenizer


def legacy_sentence_piece(folder: Path):
    return sentence_piece(folder, legacy=True)
