"""GGUF files of tiny models, as llama.cpp's converter writes them."""

import json
from pathlib import Path

import numpy as np
from gguf import GGUFWriter
from transformers import AutoModelForCausalLM, AutoTokenizer

from nemo_aligner.convert.hf_source import _gguf_name

NORMAL, CONTROL, USER_DEFINED = 1, 3, 4


def save_gguf(hf_folder: Path, path: Path, tensors: dict[str, np.ndarray] | None = None, **metadata) -> Path:
    """Write the model and the tokenizer in a Hugging Face folder; `metadata` has further keys, with _ for each dot.

    The tokenizer is one of byte pairs. A value of None leaves a key out.
    """
    model, tokenizer = AutoModelForCausalLM.from_pretrained(hf_folder), AutoTokenizer.from_pretrained(hf_folder)
    cfg = model.config
    architecture = "llama" if cfg.model_type == "mistral" else cfg.model_type
    head_dim = getattr(cfg, "head_dim", None) or cfg.hidden_size // cfg.num_attention_heads
    values = {
        "context_length": cfg.max_position_embeddings, "embedding_length": cfg.hidden_size,
        "block_count": cfg.num_hidden_layers, "feed_forward_length": cfg.intermediate_size,
        "attention.head_count": cfg.num_attention_heads, "attention.head_count_kv": cfg.num_key_value_heads,
        "attention.key_length": head_dim, "attention.value_length": head_dim, "rope.dimension_count": head_dim,
        "attention.layer_norm_rms_epsilon": cfg.rms_norm_eps,
        "rope.freq_base": float(cfg.rope_parameters["rope_theta"]),
    }  # fmt: skip
    values = {f"{architecture}.{key}": value for key, value in values.items()}
    added = tokenizer.get_added_vocab()
    special = set(tokenizer.all_special_ids)
    tokens = tokenizer.convert_ids_to_tokens(range(len(tokenizer)))
    merges = json.loads(tokenizer.backend_tokenizer.to_str())["model"]["merges"]
    values |= {
        "tokenizer.ggml.model": "gpt2", "tokenizer.ggml.pre": "gpt-2", "tokenizer.ggml.tokens": tokens,
        "tokenizer.ggml.token_type": [
            CONTROL if index in special else USER_DEFINED if token in added else NORMAL
            for index, token in enumerate(tokens)
        ],
        "tokenizer.ggml.merges": [" ".join(pair) for pair in merges],
        "tokenizer.ggml.eos_token_id": tokenizer.eos_token_id, "tokenizer.ggml.bos_token_id": tokenizer.bos_token_id,
        "tokenizer.chat_template": tokenizer.chat_template,
    }  # fmt: skip
    writer = GGUFWriter(path, architecture)
    for key, value in {**values, **metadata}.items():
        _add(writer, key, value)
    for name, tensor in model.state_dict().items():
        if name == "lm_head.weight" and cfg.tie_word_embeddings:
            continue
        heads = {"q_proj": cfg.num_attention_heads, "k_proj": cfg.num_key_value_heads}.get(name.split(".")[-2])
        if heads is not None and architecture == "llama":  # which rotates neighbouring channels
            tensor = tensor.unflatten(0, (heads, 2, -1)).transpose(1, 2).flatten(0, 2)
        writer.add_tensor(_gguf_name(name), np.ascontiguousarray(tensor.float().numpy()))
    for name, array in (tensors or {}).items():
        writer.add_tensor(name, array)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def _add(writer: GGUFWriter, key: str, value) -> None:
    if value is None:
        return
    kinds = {bool: "bool", int: "uint32", float: "float32", str: "string", list: "array"}
    getattr(writer, f"add_{kinds[type(value)]}")(key, value)
