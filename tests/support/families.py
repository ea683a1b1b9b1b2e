"""A tiny model of each family, with the quirks of published configs."""

from pathlib import Path

import transformers
from packaging.version import Version
from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING, AutoModelForCausalLM

from nemo_aligner.testing.tiny_models import convert_on_cpu
from tests.support.tiny import load_actor, save_tiny_llama

LAYERS = ["sliding_attention", "full_attention"]
EXPERTS = {"num_experts": 8, "num_experts_per_tok": 3}
LLAMA_3_SCALING = {
    "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
    "original_max_position_embeddings": 32,
}  # fmt: skip
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 32}
QWEN_3_5 = {
    "head_dim": 32, "linear_num_key_heads": 2, "linear_num_value_heads": 4, "linear_key_head_dim": 16,
    "linear_value_head_dim": 24, "layer_types": ["linear_attention", "full_attention"], "initializer_range": 0.1,
    "rope_parameters": {
        "rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.25, "mrope_section": [2, 1, 1],
        "mrope_interleaved": True,
    },
}  # fmt: skip
NUM_PROMPTS, NUM_NEW_TOKENS = 32, 48
IMAGES = {
    "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 28,
    "patch_size": 14,
}  # fmt: skip


def family(model_type: str) -> dict:
    config_class = CONFIG_MAPPING[model_type]
    return {"config_class": config_class, "model_class": MODEL_FOR_CAUSAL_LM_MAPPING[config_class]}


LLAMA, MISTRAL, QWEN_2, QWEN_3 = map(family, ("llama", "mistral", "qwen2", "qwen3"))
GEMMA_2, GEMMA_3, PHI = map(family, ("gemma2", "gemma3_text", "phi3"))
NEMOTRON_H = {
    **family("nemotron_h"), "head_dim": 16, "mamba_num_heads": 6, "mamba_head_dim": 8, "n_groups": 2,
    "ssm_state_size": 16, "chunk_size": 16, "tie_word_embeddings": False, "initializer_range": 0.1,
    "n_routed_experts": 8, "num_experts_per_tok": 3, "moe_intermediate_size": 40, "routed_scaling_factor": 2.5,
    "moe_shared_expert_intermediate_size": 48,
}  # fmt: skip
GEMMA_4 = {
    "head_dim": 16, "global_head_dim": 32, "sliding_window": 10, "final_logit_softcapping": 3.0, "layer_types": LAYERS,
    "initializer_range": 0.1,
}  # fmt: skip
LFM = {"initializer_range": 0.1, "norm_eps": 1e-4, "pad_token_id": 0}
GRANITE = {"embedding_multiplier": 3.0, "attention_multiplier": 0.3, "residual_multiplier": 0.4, "logits_scaling": 2.0}
GRANITE_4 = {
    **family("granitemoehybrid"), **GRANITE, "num_local_experts": 0, "num_experts_per_tok": 0,
    "shared_intermediate_size": 48, "mamba_n_heads": 8, "mamba_d_state": 16, "mamba_chunk_size": 16,
}  # fmt: skip
# Before 5.23, transformers normalizes the output of Granite's Mamba layers over all channels, not within each group.
GRANITE_GROUPS = 2 if Version(transformers.__version__) >= Version("5.23") else 1
GRANITE_EXPERTS = {"num_local_experts": 8, "num_experts_per_tok": 3, "intermediate_size": 40}
MODELS = {
    "llama_3": {**LLAMA, "tie_word_embeddings": False, "rope_theta": 500000.0},
    "llama_3.1": {**LLAMA, "rope_theta": 500000.0, "rope_scaling": LLAMA_3_SCALING},
    "llama_linear": {**LLAMA, "rope_scaling": {"rope_type": "linear", "factor": 4.0}, "vocab_size": 385},
    "llama_yarn": {**LLAMA, "rope_scaling": YARN, "attention_bias": True},
    "llama_mlp_bias": {**LLAMA, "mlp_bias": True, "num_key_value_heads": 4},
    "mistral_window": {**MISTRAL, "sliding_window": 10, "tie_word_embeddings": False},
    "mistral_nemo": {**MISTRAL, "sliding_window": None, "head_dim": 24},
    "qwen2": {**QWEN_2, "sliding_window": 10, "rms_norm_eps": 1e-6, "num_key_value_heads": 1},
    "qwen2_window": {**QWEN_2, "use_sliding_window": True, "sliding_window": 10, "max_window_layers": 0},
    "qwen3": {**QWEN_3, "head_dim": 32, "tie_word_embeddings": False},
    "qwen3_yarn_bias": {**QWEN_3, "head_dim": 16, "rope_scaling": YARN, "attention_bias": True},
    "qwen3_some_windows": {
        **QWEN_3,
        "head_dim": 16,
        "use_sliding_window": True,
        "sliding_window": 10,
        "max_window_layers": 1,
    },
    "gemma": {**family("gemma"), "head_dim": 32, "num_key_value_heads": 1},
    "gemma2": {
        **GEMMA_2,
        "head_dim": 24,
        "query_pre_attn_scalar": 20,
        "sliding_window": 10,
        "attn_logit_softcapping": 2.0,
        "final_logit_softcapping": 3.0,
    },
    "gemma3": {
        **GEMMA_3,
        "head_dim": 32,
        "query_pre_attn_scalar": 20,
        "sliding_window": 10,
        "rope_theta": 1e6,
        "layer_types": ["sliding_attention", "full_attention"],
        "rope_scaling": {"rope_type": "linear", "factor": 8.0},
    },
    "phi3": {**PHI, "sliding_window": 10, "pad_token_id": 0},
    "phi4_mini": {
        **PHI,
        "hidden_size": 128,
        "partial_rotary_factor": 0.75,
        "pad_token_id": 0,
        "original_max_position_embeddings": 32,
        "rope_scaling": {
            "type": "longrope",
            "short_factor": [1.0 + i / 8 for i in range(12)],
            "long_factor": [2.0 + i for i in range(12)],
        },
    },
    "olmo2": {**family("olmo2"), "attention_bias": True, "pad_token_id": 0},
    "granite": {**family("granite"), **GRANITE, "mlp_bias": True},
    "granite_moe": {**family("granitemoe"), **GRANITE, **GRANITE_EXPERTS},
    "granite4": {**GRANITE_4, "layer_types": ["attention", "attention"], "position_embedding_type": "rope"},
    "granite4_mamba": {
        **GRANITE_4,
        "layer_types": ["attention", "mamba"],
        "position_embedding_type": "rope",
        "attention_bias": True,
        "mamba_conv_bias": False,
    },
    "granite4_moe": {
        **GRANITE_4,
        **GRANITE_EXPERTS,
        "layer_types": ["mamba", "attention"],
        "position_embedding_type": "nope",
        "mamba_n_groups": GRANITE_GROUPS,
    },
    "olmo3": {
        **family("olmo3"),
        "sliding_window": 10,
        "rope_theta": 5e5,
        "rope_scaling": YARN,
        "layer_types": LAYERS,
        "pad_token_id": 0,
    },
    "exaone4": {**family("exaone4"), "sliding_window": 10, "layer_types": LAYERS, "sliding_window_pattern": 2},
    "mixtral": {**family("mixtral"), "num_local_experts": 4, "num_experts_per_tok": 2, "pad_token_id": 0},
    "qwen3_moe": {
        **family("qwen3_moe"),
        **EXPERTS,
        "norm_topk_prob": True,
        "moe_intermediate_size": 40,
        "head_dim": 24,
    },
    "olmoe": {**family("olmoe"), **EXPERTS, "pad_token_id": 0},
    "gpt2": family("gpt2"),
    "gpt2_other": {**family("gpt2"), "n_inner": 96, "activation_function": "gelu", "tie_word_embeddings": False},
    "smollm3": {**family("smollm3"), "no_rope_layers": [1, 0], "pad_token_id": 0},
    "ministral3": {
        **family("ministral3"),
        "head_dim": 16,
        "pad_token_id": 0,
        "rope_parameters": {
            **YARN,
            "original_max_position_embeddings": 16,
            "factor": 8.0,
            "rope_theta": 1e6,
            "mscale": 1.0,
            "mscale_all_dim": 1.0,
            "llama_4_scaling_beta": 0.1,
        },
    },
    "qwen3_5": {**family("qwen3_5_text"), **QWEN_3_5, "attention_bias": True},
    "qwen3_5_moe": {
        **family("qwen3_5_moe_text"),
        **QWEN_3_5,
        **EXPERTS,
        "moe_intermediate_size": 40,
        "shared_expert_intermediate_size": 48,
        "tie_word_embeddings": False,
    },
    "nemotron_h": {**NEMOTRON_H, "hybrid_override_pattern": "M-*E", "n_group": 4, "topk_group": 2},
    "nemotron_h_latent": {
        **NEMOTRON_H,
        "hybrid_override_pattern": "ME*M",
        "moe_latent_size": 32,
        "norm_topk_prob": False,
        "use_conv_bias": False,
    },
    "gpt_oss": {
        **family("gpt_oss"),
        "head_dim": 16,
        "sliding_window": 10,
        "num_local_experts": 8,
        "num_experts_per_tok": 3,
        "intermediate_size": 32,
        "swiglu_limit": 2.0,
        "initializer_range": 0.1,
        "tie_word_embeddings": False,
        "rope_scaling": {**YARN, "truncate": False},
    },
    # Layers 6 and 7 read the keys and values of layers 4 and 5, so it can have two pipeline stages.
    "gemma4_small": {
        **family("gemma4_text"),
        **GEMMA_4,
        "layer_types": LAYERS * 4,
        "num_kv_shared_layers": 2,
        "use_double_wide_mlp": True,
        # With 8 channels, GELU closes nearly all for some tokens, and the next norm magnifies their rounding errors.
        "hidden_size_per_layer_input": 32,
        "vocab_size_per_layer_input": 384,
    },
    "gemma4_moe": {
        **family("gemma4_text"),
        **GEMMA_4,
        "hidden_size_per_layer_input": 0,
        "attention_k_eq_v": True,
        "num_key_value_heads": 4,
        "num_global_key_value_heads": 2,
        "enable_moe_block": True,
        "tie_word_embeddings": False,
        "num_experts": 8,
        "top_k_experts": 3,
        "moe_intermediate_size": 40,
    },
    "gemma4_unified": {
        **family("gemma4_unified_text"),
        **GEMMA_4,
        "layer_types": [*LAYERS, "full_attention", "full_attention"],
        "num_kv_shared_layers": 2,
        "attention_k_eq_v": True,
        "num_global_key_value_heads": 1,
        "attention_bias": True,
    },
    "lfm2": {
        **family("lfm2"),
        **LFM,
        "layer_types": ["conv", "full_attention"],
        "block_multiple_of": 32,
    },
}
HAS_LFM_3 = "lfm3" in CONFIG_MAPPING  # a GPU host can have an older transformers, down to our minimum version
if HAS_LFM_3:
    MODELS["lfm3"] = {
        **family("lfm3"),
        **LFM,
        "head_dim": 32,
        "sliding_window": 10,
        "layer_types": ["conv", "full_attention", "sliding_attention", "conv"],
    }


def num_layers_of(model: dict) -> int:
    return len(model.get("hybrid_override_pattern") or model.get("layer_types") or "..")


def convert_tiny(name: str, folder: Path, **changed):
    """The folder that transformers wrote and the archive; transformers' model; the actor restored from the archive."""
    model = {**MODELS[name], **changed}
    save_tiny_llama(folder / "hf", num_hidden_layers=num_layers_of(model), **model)
    convert_on_cpu(folder / "hf", folder / "model.nemo")
    rs = {"length_params.max_length": NUM_NEW_TOKENS}
    actor = load_actor(folder / "model.nemo", rs=rs, micro_batch_size=2, global_batch_size=4)
    reference = AutoModelForCausalLM.from_pretrained(folder / "hf", attn_implementation="eager")  # has soft caps
    for layer in reference.model.layers if "swiglu_limit" in model else ():
        layer.mlp.experts.limit = model["swiglu_limit"]  # transformers 5.17 ignores the config
    return folder, reference.eval(), actor
