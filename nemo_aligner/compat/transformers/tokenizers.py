"""Loads tokenizers that transformers 4 saved so that they give the token ids that their models were trained on.

The named classes of transformers 5 take only the vocabulary from tokenizer.json and rebuild the rest. That changes the
ids of models that borrow another model's class, such as SmolLM2, and of Llama 2's relatives after special tokens.
Removal: with a transformers whose classes follow tokenizer.json.
"""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from tokenizers import AddedToken, Tokenizer, normalizers
from transformers import CONFIG_MAPPING, AutoTokenizer, PreTrainedConfig, TokenizersBackend
from transformers.utils import cached_file

_LLAMA_CLASSES = ("LlamaTokenizer", "CodeLlamaTokenizer")
# Special tokens that only the classes of transformers 5 add to the vocabulary.
_WITHOUT_NEW_TOKENS = {"GemmaTokenizer": {"mask_token": None}, "CodeLlamaTokenizer": {"fill_token": None}}


def from_pretrained(pretrained_model_name_or_path: str | Path, **options: Any) -> TokenizersBackend:
    """Load a tokenizer with `AutoTokenizer`, corrected so that it gives the token ids that its model was trained on.

    No code from the model's repository runs unless `trust_remote_code=True` is passed.
    """
    source = str(pretrained_model_name_or_path)
    settings, serialized = _read_json(source, "tokenizer_config.json"), _find(source, "tokenizer.json")
    if settings.get("auto_map") and options.get("trust_remote_code"):
        return AutoTokenizer.from_pretrained(source, **options)
    if serialized and "backend" in settings:  # saved by transformers 5
        return TokenizersBackend.from_pretrained(source)
    name = str(settings.get("tokenizer_class") or "").removesuffix("Fast")
    # With a model type, transformers 5 may override the class that the tokenizer names.
    model_type = None if name else _read_json(source, "config.json").get("model_type")
    config = CONFIG_MAPPING[model_type]() if model_type in CONFIG_MAPPING else PreTrainedConfig()
    options = {**_WITHOUT_NEW_TOKENS.get(name, {}), **options, "trust_remote_code": False}
    tokenizer = AutoTokenizer.from_pretrained(source, config=config, **options)
    if not isinstance(tokenizer, TokenizersBackend):
        return tokenizer
    if options.get("merges_file"):  # transformers 5 would prefer the tokenizer.json of `source`
        return type(tokenizer)(vocab=options["vocab_file"], merges=options["merges_file"])
    name, backend = name or type(tokenizer).__name__, tokenizer.backend_tokenizer
    if name in (*_LLAMA_CLASSES, "GemmaTokenizer"):
        special = [token.__getstate__() for token in tokenizer.added_tokens_decoder.values() if token.special]
        backend.add_tokens([AddedToken(**{**token, "normalized": False}) for token in special])
        tokenizer.add_bos_token = settings.get("add_bos_token", True)
        tokenizer.add_eos_token = settings.get("add_eos_token", False)
    if name in ("LlamaTokenizer", "GemmaTokenizer") and not serialized:  # keep control symbols in decoded text
        tokenizer.extra_special_tokens = settings.get("additional_special_tokens") or []
        tokenizer.init_kwargs.pop("extra_special_tokens", None)
    prefix_space = settings.get("add_prefix_space")
    # transformers 4 ignored the tokenizer.json of a Llama that sets add_prefix_space.
    if name in _LLAMA_CLASSES and (not serialized or prefix_space is not None) and _find(source, "tokenizer.model"):
        if settings.get("legacy") is not False:
            prefix = [] if prefix_space is False else [normalizers.Prepend("▁")]
            backend.normalizer = normalizers.Sequence([*prefix, normalizers.Replace(" ", "▁")])
            backend.pre_tokenizer = None
    elif serialized and type(tokenizer) is not TokenizersBackend:
        stored = Tokenizer.from_file(serialized)
        for part in ("model", "normalizer", "pre_tokenizer", "decoder"):
            setattr(backend, part, getattr(stored, part))
    return tokenizer


def _find(source: str, name: str) -> str | None:
    return cached_file(
        source, name, _raise_exceptions_for_missing_entries=False, _raise_exceptions_for_connection_errors=False
    )


def _read_json(source: str, name: str) -> dict[str, Any]:
    file = _find(source, name)
    return json.loads(Path(file).read_text(encoding="utf-8")) if file else {}


def apply() -> None:
    """Patch NeMo to load its `huggingface` and `megatron` tokenizers with the token ids that transformers 4 gave."""
    from nemo.collections.common.tokenizers.huggingface import auto_tokenizer

    auto_tokenizer.AUTOTOKENIZER = SimpleNamespace(from_pretrained=from_pretrained)
    auto_tokenizer.AutoTokenizer.additional_special_tokens = property(lambda self: self.tokenizer.extra_special_tokens)
