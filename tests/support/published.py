"""The sizes in the configs of popular models, with their published numbers of parameters, in billions.

For vision-language models, that is the language model.
"""


def sizes(model_type, layers, hidden, ffn, heads, groups, vocabulary, tied=False, **more):
    return {
        "model_type": model_type, "num_hidden_layers": layers, "hidden_size": hidden, "num_attention_heads": heads,
        "num_key_value_heads": groups, "vocab_size": vocabulary, "tie_word_embeddings": tied,
        **({"intermediate_size": ffn} if ffn else {}), **more,
    }  # fmt: skip


def gemma_4(layers, hidden, ffn, heads, groups, period, **more):
    kinds = ["sliding_attention" if (layer + 1) % period else "full_attention" for layer in range(layers)]
    rope = {
        "full_attention": {"partial_rotary_factor": 0.25, "rope_theta": 1e6, "rope_type": "proportional"},
        "sliding_attention": {"rope_theta": 1e4, "rope_type": "default"},
    }
    common = {"layer_types": kinds, "rope_parameters": rope, "global_head_dim": 512, "expert_intermediate_size": None}
    return sizes("gemma4_text", layers, hidden, ffn, heads, groups, 262144, True, **common, **more)


def larger(global_groups):
    """Of the Gemma 4 models without per-layer embeddings."""
    return {
        "attention_k_eq_v": True, "num_global_key_value_heads": global_groups, "hidden_size_per_layer_input": 0,
        "vocab_size_per_layer_input": 262144, "use_bidirectional_attention": "vision", "sliding_window": 1024,
    }  # fmt: skip


def granite_4(hidden, ffn, shared, heads, groups, **more):
    """Of the models with 40 layers, of which four have attention and the others Mamba."""
    kinds = ["attention" if layer % 10 == 5 else "mamba" for layer in range(40)]
    mamba = {
        "layer_types": kinds,
        "mamba_n_heads": hidden // 32,
        "mamba_d_state": 128,
        "shared_intermediate_size": shared,
    }
    return sizes("granitemoehybrid", 40, hidden, ffn, heads, groups, 100352, True, **mamba, **more)


def experts(count, chosen, key="num_experts", **more):
    return {key: count, "num_experts_per_tok": chosen, **more}


QWEN_3_5 = {"head_dim": 256, "linear_num_key_heads": 16, "linear_num_value_heads": 32}
NANO_3 = {
    "hybrid_override_pattern": "MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME", "head_dim": 128,
    "mamba_num_heads": 64, "mamba_head_dim": 64, "n_groups": 8, "ssm_state_size": 128, "moe_intermediate_size": 1856,
    "moe_shared_expert_intermediate_size": 3712, **experts(128, 6, "n_routed_experts"),
}  # fmt: skip
LOCAL = "num_local_experts"
LFM_2 = {
    "block_ff_dim": 6656, "full_attn_idxs": [2, 5, 8, 10, 12, 14], "block_auto_adjust_ff_dim": True, "block_dim": 1024,
    "block_mlp_init_scale": 1.0, "block_norm_eps": 1e-5, "block_out_init_scale": 1.0, "block_use_swiglu": True,
    "block_use_xavier_init": True, "conv_dim": 1024, "conv_dim_out": 1024, "conv_use_xavier_init": True,
    "num_heads": 16, "rope_theta": 1e6, "tie_embedding": True, "use_pos_enc": True,
}  # fmt: skip
LFM_3 = {
    "rope_parameters": {
        "full_attention": {"partial_rotary_factor": 0.5, "rope_theta": 1e6, "rope_type": "default"},
        "sliding_attention": {"rope_theta": 10000, "rope_type": "default"},
    }
}
PUBLISHED = {
    "SmolLM2-360M": (0.36, sizes("llama", 32, 960, 2560, 15, 5, 49152, True)),
    "Llama-3.1-8B": (8.03, sizes("llama", 32, 4096, 14336, 32, 8, 128256)),
    "Llama-3.3-70B": (70.6, sizes("llama", 80, 8192, 28672, 64, 8, 128256)),
    "Mistral-7B-v0.3": (7.25, sizes("mistral", 32, 4096, 14336, 32, 8, 32768)),
    "Mistral-Small-24B": (23.6, sizes("mistral", 40, 5120, 32768, 32, 8, 131072, head_dim=128)),
    "Qwen2.5-7B": (7.62, sizes("qwen2", 28, 3584, 18944, 28, 4, 152064)),
    "Qwen2.5-72B": (72.7, sizes("qwen2", 80, 8192, 29568, 64, 8, 152064)),
    "Qwen3-4B": (4.02, sizes("qwen3", 36, 2560, 9728, 32, 8, 151936, True, head_dim=128)),
    "Qwen3-32B": (32.8, sizes("qwen3", 64, 5120, 25600, 64, 8, 151936, head_dim=128)),
    "gemma-2b": (2.51, sizes("gemma", 18, 2048, 16384, 8, 1, 256000, True, head_dim=256)),
    "gemma-2-9b": (9.24, sizes("gemma2", 42, 3584, 14336, 16, 8, 256000, True, head_dim=256)),
    "gemma-3-27b": (27.0, sizes("gemma3_text", 62, 5376, 21504, 32, 16, 262208, True, head_dim=128)),
    "phi-4": (14.7, sizes("phi3", 40, 5120, 17920, 40, 10, 100352)),
    "OLMo-2-13B": (13.7, sizes("olmo2", 40, 5120, 13824, 40, 40, 100352)),
    "Olmo-3-7B": (7.30, sizes("olmo3", 32, 4096, 11008, 32, 32, 100278)),
    "EXAONE-4.0-32B": (32.0, sizes("exaone4", 64, 5120, 27392, 40, 8, 102400, head_dim=128)),
    "granite-3.3-8b": (8.17, sizes("granite", 40, 4096, 12800, 32, 8, 49159, True)),
    "SmolLM3-3B": (3.08, sizes("smollm3", 36, 2048, 11008, 16, 4, 128256, True)),
    "gpt2-xl": (1.56, {"model_type": "gpt2", "n_layer": 48, "n_embd": 1600, "n_head": 25}),
    "Mixtral-8x7B": (46.7, sizes("mixtral", 32, 4096, 14336, 32, 8, 32000, **experts(8, 2, LOCAL))),
    "Qwen3-30B-A3B": (
        30.5,
        sizes("qwen3_moe", 48, 2048, 6144, 32, 4, 151936, head_dim=128, **experts(128, 8, moe_intermediate_size=768)),
    ),
    "Qwen3-235B-A22B": (
        235,
        sizes("qwen3_moe", 94, 4096, 12288, 64, 4, 151936, head_dim=128, **experts(128, 8, moe_intermediate_size=1536)),
    ),
    "OLMoE-1B-7B": (6.92, sizes("olmoe", 16, 2048, 1024, 16, 16, 50304, **experts(64, 8))),
    "Ministral-3-14B": (13.5, sizes("ministral3", 40, 5120, 16384, 32, 8, 131072, head_dim=128)),
    "Qwen3.5-9B": (8.95, sizes("qwen3_5_text", 32, 4096, 12288, 16, 4, 248320, **QWEN_3_5)),
    "Qwen3.5-35B-A3B": (
        34.7,
        sizes(
            "qwen3_5_moe_text", 40, 2048, None, 16, 2, 248320, **QWEN_3_5,
            **experts(256, 8, moe_intermediate_size=512, shared_expert_intermediate_size=512),
        ),
    ),
    "Nemotron-3-Nano-30B-A3B": (31.6, sizes("nemotron_h", 52, 2688, 1856, 32, 2, 131072, **NANO_3)),
    "gpt-oss-20b": (20.9, sizes("gpt_oss", 24, 2880, 2880, 64, 8, 201088, head_dim=64, **experts(32, 4, LOCAL))),
    "gpt-oss-120b": (116.8, sizes("gpt_oss", 36, 2880, 2880, 64, 8, 201088, head_dim=64, **experts(128, 4, LOCAL))),
    "gemma-4-E2B": (4.629, gemma_4(35, 1536, 6144, 8, 1, 5, num_kv_shared_layers=20, use_double_wide_mlp=True)),
    "gemma-4-E4B": (7.463, gemma_4(42, 2560, 10240, 8, 2, 6, num_kv_shared_layers=18)),
    "gemma-4-12B": (11.91, {**gemma_4(48, 3840, 15360, 16, 8, 6, **larger(1)), "model_type": "gemma4_unified_text"}),
    "gemma-4-26B-A4B": (
        25.23,
        gemma_4(
            30, 2816, 2112, 16, 8, 6, **larger(2), enable_moe_block=True, num_experts=128, top_k_experts=8,
            moe_intermediate_size=704,
        ),
    ),
    "gemma-4-31B": (30.70, gemma_4(60, 5376, 21504, 32, 16, 6, **larger(4))),
    "LFM2-350M": (0.3545, sizes("lfm2", 16, 1024, None, 16, 8, 65536, True, **LFM_2)),
    "LFM3-1.7B": (1.729, sizes("lfm3", 24, 2048, 7680, 16, 4, 128000, True, **LFM_3)),
    "granite-3.1-1b-a400m": (1.335, sizes("granitemoe", 24, 1024, 512, 16, 8, 49155, True, **experts(32, 8, LOCAL))),
    "granite-4.0-350m": (
        0.352,
        sizes(
            "granitemoehybrid", 28, 1024, 2048, 16, 4, 100352, True, **experts(0, 0, LOCAL),
            shared_intermediate_size=2048, layer_types=["attention"] * 28, position_embedding_type="rope",
        ),
    ),
    "granite-4.0-h-micro": (3.19, granite_4(2048, 8192, 8192, 32, 8, **experts(0, 0, LOCAL))),
    "granite-4.0-h-small": (32.2, granite_4(4096, 768, 1536, 32, 8, **experts(72, 10, LOCAL))),
}  # fmt: skip
