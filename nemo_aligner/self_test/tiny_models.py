"""Tiny Hugging Face models with random weights, which need no download."""

from pathlib import Path
from typing import Any

import torch
import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

_END = "<|endoftext|>"
_SHARED: dict[str, Any] = {
    "vocab_size": 384, "hidden_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2,
    "max_position_embeddings": 256, "initializer_range": 0.1, "bos_token_id": 0, "eos_token_id": 0,
}  # fmt: skip
# Heads of 128 channels have their own kernels on Hopper GPUs.
KINDS: dict[str, dict[str, Any]] = {
    "dense": {"model_type": "llama", "head_dim": 128, "intermediate_size": 256},
    "MoE": {
        "model_type": "qwen3_moe", "head_dim": 64, "moe_intermediate_size": 64, "num_experts": 4,
        "num_experts_per_tok": 2, "norm_topk_prob": True,
    },
}  # fmt: skip


def save_tiny_model(folder: Path, kind: str, **changes: object) -> Path:
    """Write a tiny Hugging Face model with random weights, and its tokenizer, to `folder`; return the folder.

    `kind` is "dense" or "MoE", and `changes` override its config. Each byte is a token. The float32 weights are exact
    in bf16.
    """
    vocabulary = {token: number for number, token in enumerate([_END, *sorted(pre_tokenizers.ByteLevel.alphabet())])}
    tokenizer = Tokenizer(models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=_END).save_pretrained(folder)
    config = transformers.AutoConfig.for_model(**{**KINDS[kind], **_SHARED, **changes})
    torch.manual_seed(0)
    transformers.logging.disable_progress_bar()
    model = transformers.AutoModelForCausalLM.from_config(config)
    for parameter in model.parameters():
        if parameter.ndim == 1:  # norms start as ones, which would hide a kernel that ignores them
            parameter.data += 0.2 * torch.randn_like(parameter)
    model.bfloat16().float().save_pretrained(folder)
    return folder
