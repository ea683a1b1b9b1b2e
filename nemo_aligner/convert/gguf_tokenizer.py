"""Builds the tokenizer of a GGUF file, which stores a vocabulary and the name of a way to split text into words.

The tokens of a text must be those of the original tokenizer. So the ways of splitting are the originals' own, from
their tokenizer.json, and a name that is not among them is refused.
"""

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast
from transformers.convert_slow_tokenizer import import_protobuf

from nemo_aligner.compat.transformers.tokenizers import from_pretrained
from nemo_aligner.models.nlp.gpt.folder_tokenizer import LLAMA_3_WORDS, MISTRAL_WORDS

_PREFIX = "tokenizer.ggml."
# Kinds of tokens, which are SentencePiece's
_NORMAL, _UNKNOWN, _CONTROL, _USER_DEFINED, _UNUSED = 1, 2, 3, 4, 5

_QWEN_2_WORDS = LLAMA_3_WORDS.replace("{1,3}", "")


def _byte_level(use_regex: bool) -> pre_tokenizers.PreTokenizer:
    return pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=use_regex)


def _by(words: str) -> pre_tokenizers.PreTokenizer:
    return pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(words), "isolated"), _byte_level(use_regex=False)])


# Name of the way to split -> it, the normalizer before it, whether a word that is a token is not split further, and
# whether texts begin with the begin token unless the file says otherwise.
_WAYS = {
    "gpt-2": (_byte_level(use_regex=True), None, False, False),
    "smollm": (pre_tokenizers.Sequence([pre_tokenizers.Digits(True), _byte_level(use_regex=True)]), None, False, False),
    **dict.fromkeys(("llama-bpe", "llama3", "llama-v3"), (_by(LLAMA_3_WORDS), None, True, True)),
    **dict.fromkeys(("qwen2", "deepseek-r1-qwen"), (_by(_QWEN_2_WORDS), normalizers.NFC(), False, False)),
    "tekken": (_by(MISTRAL_WORDS), None, True, True),
}


def tokenizer_of(metadata: Mapping, where: object) -> PreTrainedTokenizerFast:
    """The tokenizer that the metadata of a GGUF file describe.

    Raises:
        ValueError: one line that begins with `where`, if its tokens cannot be guaranteed to be those of the original.
    """
    values = {key.removeprefix(_PREFIX): value for key, value in metadata.items() if key.startswith(_PREFIX)}
    kind, way = values.get("model"), values.get("pre")
    is_known = _has_scores(values) if kind == "llama" else way in _WAYS
    if "tokens" not in values or not is_known:
        described = f"splits text by {way or kind!r}" if kind != "llama" else "has no scores of its tokens"
        described = described if "tokens" in values else "has no vocabulary"
        raise ValueError(
            f"{where}: the file {described}, for which the original's tokens cannot be guaranteed; give the folder of "
            "the model's own tokenizer as --tokenizer"
        )
    build = _sentence_piece if kind == "llama" else _byte_pairs
    tokenizer = build(values)
    tokenizer.chat_template = metadata.get("tokenizer.chat_template")
    return tokenizer


def _special_tokens(values: Mapping) -> dict[str, str]:
    ids = {role: values.get(f"{name}_token_id") for role, name in _ROLES.items()}
    return {f"{role}_token": values["tokens"][token_id] for role, token_id in ids.items() if token_id is not None}


_ROLES = {"bos": "bos", "eos": "eos", "unk": "unknown", "pad": "padding"}


def _byte_pairs(values: Mapping) -> PreTrainedTokenizerFast:
    pre_tokenizer, normalizer, ignore_merges, begins = _WAYS[values["pre"]]
    tokens = list(values["tokens"])
    kinds = list(values.get("token_type") or [1] * len(tokens))
    while kinds and kinds[-1] == _UNUSED:  # they fill up the table of embeddings
        tokens.pop(), kinds.pop()
    merges = [tuple(merge.split(" ")) for merge in values.get("merges", ())]
    vocabulary = {token: token_id for token_id, token in enumerate(tokens)}
    tokenizer = Tokenizer(models.BPE(vocabulary, merges, ignore_merges=ignore_merges))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizer, decoders.ByteLevel()
    if normalizer is not None:
        tokenizer.normalizer = normalizer
    added = [
        AddedToken(token, normalized=False, special=kind == _CONTROL)
        for token, kind in zip(tokens, kinds, strict=True)
        if kind in (_CONTROL, _USER_DEFINED)
    ]
    tokenizer.add_tokens(added)
    special = _special_tokens(values)
    begin = special.get("bos_token")
    if begin is not None and values.get("add_bos_token", begins):
        tokenizer.post_processor = processors.TemplateProcessing(
            single=f"{begin} $A", pair=f"{begin} $A {begin} $B", special_tokens=[(begin, vocabulary[begin])]
        )
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, clean_up_tokenization_spaces=False, **special)


def _has_scores(values: Mapping) -> bool:
    """Whether the scores order the tokens: a file made from a folder without tokenizer.model has one for all."""
    scores = values.get("scores") or ()
    kinds = values.get("token_type") or [_NORMAL] * len(scores)
    return len({score for score, kind in zip(scores, kinds, strict=False) if kind == _NORMAL}) > 1


def _sentence_piece(values: Mapping) -> PreTrainedTokenizerFast:
    """transformers' Llama tokenizer, from the SentencePiece model that the vocabulary was read from."""
    proto = import_protobuf().ModelProto()
    kinds = list(values.get("token_type") or [_NORMAL] * len(values["tokens"]))
    kinds[values.get("unknown_token_id", 0)] = _UNKNOWN  # llama.cpp's converter may say that it is a control token
    # Mistral's tokenizers with this token do not begin a new word after it; the file does not say so.
    begins_words = ("[INST]", _CONTROL) not in zip(values["tokens"], kinds, strict=True)
    for token, score, kind in zip(values["tokens"], values["scores"], kinds, strict=True):
        proto.pieces.add(piece=token, score=score, type=kind)
    while proto.pieces[-1].type == _UNUSED:
        proto.pieces.pop()
    proto.trainer_spec.model_type, proto.trainer_spec.byte_fallback = 2, True  # byte pairs
    proto.normalizer_spec.remove_extra_whitespaces = False
    proto.normalizer_spec.add_dummy_prefix = values.get("add_space_prefix", True)
    config = {
        "tokenizer_class": "LlamaTokenizer", "legacy": begins_words, "add_bos_token": values.get("add_bos_token", True),
        "add_eos_token": values.get("add_eos_token", False), "clean_up_tokenization_spaces": False,
        "add_prefix_space": values.get("add_space_prefix", True), **_special_tokens(values),
    }  # fmt: skip
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "tokenizer.model").write_bytes(proto.SerializeToString())
        Path(folder, "tokenizer_config.json").write_text(json.dumps(config), encoding="utf-8")
        return from_pretrained(folder)
