"""The families of Hugging Face models that can be converted, trained and exported: what describes them, and how.

One `Family` says which settings of a config.json a family has, and what they are called here. Converter, exporter and
the table of models in the documentation are made from it; the tests run each through generation and training.

To add a relative of Llama, describe it here, and add a line to `tests/support/families.py`.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES,
)

from nemo_aligner.convert import gemma_4, granite, lfm

# Key of config.json -> key of a model's config here, in every family but GPT-2.
KEYS = {
    "num_hidden_layers": "num_layers",
    "hidden_size": "hidden_size",
    "intermediate_size": "ffn_hidden_size",
    "num_attention_heads": "num_attention_heads",
    "num_key_value_heads": "num_query_groups",
    "rms_norm_eps": "layernorm_epsilon",
    "initializer_range": "init_method_std",
    "tie_word_embeddings": "share_embeddings_and_output_weights",
    "rope_theta": "rotary_base",
    "rope_scaling": "rope_scaling",
}
GPT_2_KEYS = {
    "n_layer": "num_layers",
    "n_embd": "hidden_size",
    "n_inner": "ffn_hidden_size",
    "n_head": "num_attention_heads",
    "layer_norm_epsilon": "layernorm_epsilon",
    "initializer_range": "init_method_std",
    "tie_word_embeddings": "share_embeddings_and_output_weights",
}

# Keys of config.json that every archive carries for the export; see `Family.kept`.
KEPT = ("attention_dropout", "max_position_embeddings", "bos_token_id", "eos_token_id", "pad_token_id")

# What all families have in common: the value, and NeMo's where an archive lacks the key.
COMMON = {
    "mcore_gpt": (True, False),
    "normalization": ("rmsnorm", "layernorm"),
    "layernorm_zero_centered_gamma": (False, False),
    "qkv_bias": (False, False),
    "qk_layernorm": (False, False),
    "num_moe_experts": (None, None),
    "position_embedding_type": ("rope", "learned_absolute"),
    "rotary_interleaved": (False, False),
    "seq_len_interpolation_factor": (None, None),
    "scale_positional_embedding": (False, False),
    "apply_embedding_scaling": (False, False),
}

# Activations of transformers, and the two settings that mean the same here.
ACTIVATIONS = {
    "silu": ("fast-swiglu", False),
    "gelu": ("fast-geglu", False),
    "gelu_pytorch_tanh": ("fast-geglu", True),
}
PLAIN_ACTIVATIONS = {"gelu_new": ("gelu", True), "gelu_pytorch_tanh": ("gelu", True), "gelu": ("gelu", False)}


def layers_with_window(hf: Mapping) -> list[int]:
    """Their numbers from 0 on, as far as config.json tells layers apart."""
    return [number for number, kind in enumerate(hf.get("layer_types") or ()) if kind == "sliding_attention"]


@dataclass(frozen=True)
class Family:
    """
    Attributes:
        model_type: in config.json.
        models: well-known members, for the documentation.
        always: settings here that all members have and a Llama has not.
        options: settings that a config.json of the family may have, among `attention_bias` (of all four projections),
            `mlp_bias`, `partial_rotary_factor`, `sliding_window`, and `use_sliding_window`, without which the window
            counts for nothing.
        keys: further keys of config.json, and what they are called here.
        kept: keys of config.json that an archive carries as they are, for the export: those of `more`.
        activation_key: of config.json; `activations` has its values. None if there is only the first of them.
        common_keys: those that nearly all families have.
        more: settings here that have to be calculated from config.json.
        tensors: modules that have other names than a Llama's, as in `name_map.MODULES`.
        layer_types: the values that `layer_types` may have.
        rope_keys: further keys that RoPE's parameters may have.
        ignored: keys of config.json that affect nothing here, and are not exported.
        neutral: keys of config.json of which only the listed values are supported.
        has_fused_experts: it is published with one tensor for all experts of a layer, possibly in MXFP4.
        renamed: parts of tensor names in transformers' class, and what the files have in their place.
        problem: from the `flat_values` of a config to a key with an unsupported value and the reason, or None.
        not_in_peft: modules whose adapters PEFT 0.22 refuses, or ignores without an error.
    """

    model_type: str
    models: str
    always: Mapping = field(default_factory=dict)
    options: tuple[str, ...] = ()
    keys: Mapping[str, str] = field(default_factory=dict)
    kept: tuple[str, ...] = ()
    activation_key: str | None = "hidden_act"
    activations: Mapping[str, tuple[str, bool]] = field(default_factory=lambda: ACTIVATIONS)
    common_keys: Mapping[str, str] = field(default_factory=lambda: KEYS)
    more: Callable[[Mapping], dict] = lambda hf: {}
    tensors: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    layer_types: tuple[str, ...] = ("full_attention", "sliding_attention")
    rope_keys: tuple[str, ...] = ()
    ignored: tuple[str, ...] = ()
    neutral: Mapping[str, tuple] = field(default_factory=dict)
    has_fused_experts: bool = False
    not_in_peft: tuple[str, ...] = ()
    renamed: Mapping[str, str] = field(default_factory=dict)
    problem: Callable[[Mapping], tuple[str, str] | None] = lambda hf: None

    @property
    def has_rope_by_layer_type(self) -> bool:
        """Whether RoPE is described only by `rope_parameters`, which an archive must then have kept for an export."""
        return "rope_parameters" in self.kept

    @property
    def architectures(self) -> list[str]:
        """transformers' classes for its language models and, if there is one, its sequence classifiers."""
        tables = MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING_NAMES
        return [table[self.model_type] for table in tables if self.model_type in table]

    def settings(self, hf: Mapping) -> dict:
        """What describes the model in NeMo's terms, given the `flat_values` of its config."""
        attention_bias, mlp_bias = (key in self.options and hf[key] for key in ("attention_bias", "mlp_bias"))
        has_biases = attention_bias or mlp_bias
        window = hf["sliding_window"] if "sliding_window" in self.options else None
        within = layers_with_window(hf)
        activation, is_tanh = self.activations[
            hf[self.activation_key] if self.activation_key else next(iter(self.activations))
        ]
        found = {ours: hf.get(theirs) for theirs, ours in {**self.common_keys, **self.keys}.items()}
        return {
            **{key: value for key, (value, _) in COMMON.items()},
            **found,
            "activation": activation,
            "openai_gelu": is_tanh,
            "kv_channels": hf.get("head_dim") or found["hidden_size"] // found["num_attention_heads"],
            "bias": has_biases,
            "attention_bias": attention_bias if has_biases else None,
            "mlp_bias": mlp_bias if has_biases else None,
            "rotary_percentage": hf["partial_rotary_factor"] if "partial_rotary_factor" in self.options else 1.0,
            # transformers counts the token itself, megatron-core the earlier ones
            "window_size": None if window is None else [window - 1, 0],
            "window_layers": within if window is not None and 0 < len(within) < hf["num_hidden_layers"] else None,
            **self.always,
            **self.more(hf),
        }

    def hf_settings(self, cfg: Mapping) -> dict:
        """The inverse of `settings` for a `cfg` that the family can express, but for the keys in `kept`."""
        has_window = cfg["window_size"] is not None
        names = {ours: theirs for theirs, ours in reversed(self.activations.items())}
        activation = names.get((cfg["activation"], cfg["openai_gelu"]), next(iter(self.activations)))
        found = {
            "attention_bias": bool(cfg["attention_bias"]),
            "mlp_bias": bool(cfg["mlp_bias"]),
            "partial_rotary_factor": cfg["rotary_percentage"],
            "sliding_window": cfg["window_size"][0] + 1 if has_window else None,
            "use_sliding_window": has_window,
        }
        of_all_layers = {"max_window_layers": 0} if has_window and "use_sliding_window" in self.options else {}
        return {
            **{theirs: cfg.get(ours) for theirs, ours in {**self.common_keys, **self.keys}.items()},
            "head_dim": cfg["kv_channels"],
            **({self.activation_key: activation} if self.activation_key else {}),
            **{key: found[key] for key in self.options},
            **of_all_layers,
        }


GEMMA = {"layernorm_zero_centered_gamma": True}
GEMMA_2_TENSORS = {"pre_mlp_layernorm": ("pre_feedforward_layernorm",)}
WINDOW_IN_SOME_LAYERS = ("max_window_layers", "layer_types")


def gemma_scales(hf: Mapping) -> dict:
    return {"embedding_scale": hf["hidden_size"] ** 0.5}


def gemma_2_scales(hf: Mapping) -> dict:
    return {**gemma_scales(hf), "attention_scale": hf["query_pre_attn_scalar"] ** -0.5}


def phi_3_scaling(hf: Mapping) -> dict:
    """LongRoPE's lists of factors, with the lengths that say which applies and how much longer queries become."""
    scaling, original = hf["rope_scaling"], hf["original_max_position_embeddings"]
    if scaling is None:
        return {"rope_scaling": None}
    factors = {key: scaling[key] for key in ("short_factor", "long_factor")}
    lengths = {"factor": hf["max_position_embeddings"] / original, "original_max_position_embeddings": original}
    return {"rope_scaling": {"rope_type": "longrope", **factors, **lengths}}


def rotary_layers_of_exaone(hf: Mapping) -> dict:
    """Where some layers have a window, the others have no RoPE."""
    return {"rotary_layers": None if hf["sliding_window"] is None else layers_with_window(hf)}


GPT_2 = {
    "normalization": "layernorm",
    "position_embedding_type": "learned_absolute",
    "rotary_base": 10000.0,  # without effect, like the next one
    "rope_scaling": None,
    "bias": True,
    "attention_bias": True,
    "mlp_bias": True,
}
GPT_2_TENSORS = {
    "embedding.word_embeddings": ("transformer.wte",),
    "embedding.position_embeddings": ("transformer.wpe",),
    "decoder.layers": ("transformer.h",),
    "decoder.final_layernorm": ("transformer.ln_f",),
    "input_layernorm": ("ln_1",),
    "self_attention.linear_qkv": ("attn.c_attn",),
    "self_attention.linear_proj": ("attn.c_proj",),
    "pre_mlp_layernorm": ("ln_2",),
    "mlp.linear_fc1": ("mlp.c_fc",),
    "mlp.linear_fc2": ("mlp.c_proj",),
}


def sizes_of_gpt_2(hf: Mapping) -> dict:
    """Those that follow from others."""
    return {
        "num_query_groups": hf["n_head"],
        "kv_channels": hf["n_embd"] // hf["n_head"],
        "ffn_hidden_size": hf["n_inner"] or 4 * hf["n_embd"],
    }


EXPERTS = {"num_experts": "num_moe_experts", "num_experts_per_tok": "moe_router_topk"}
HF_TRAINING_OF_EXPERTS = ("output_router_logits", "router_aux_loss_coef", "router_jitter_noise")


def weights_of_experts(hf: Mapping) -> dict:
    return {"moe_router_pre_softmax": not hf["norm_topk_prob"]}


def query_scaling_of_ministral(hf: Mapping) -> dict:
    rope = hf["rope_scaling"] or {}
    slope = rope.get("llama_4_scaling_beta")
    return {"query_scaling": [slope, rope["original_max_position_embeddings"]] if slope else None}


def layers_of_qwen_3_5(hf: Mapping) -> dict:
    second = "moe" if hf.get("num_experts") else "mlp"
    mixers = {"linear_attention": "recurrent", "full_attention": "attention"}
    recurrence = {
        "kind": "gated_delta", "num_groups": hf["linear_num_key_heads"], "num_heads": hf["linear_num_value_heads"],
        "key_dim": hf["linear_key_head_dim"], "value_dim": hf["linear_value_head_dim"],
        "conv_size": hf["linear_conv_kernel_dim"], "conv_bias": False,
    }  # fmt: skip
    return {"sublayers": [f"{mixers[kind]}+{second}" for kind in hf["layer_types"]], "recurrence": recurrence}


QWEN_3_5 = Family(
    "qwen3_5_text",
    "Qwen3.5, 3.6 and 3.8, dense (text only)",
    always={"layernorm_zero_centered_gamma": True, "qk_layernorm": True, "attention_gate": True},
    options=("attention_bias", "partial_rotary_factor"),
    kept=(
        "layer_types", "linear_num_key_heads", "linear_num_value_heads", "linear_key_head_dim", "linear_value_head_dim",
        "linear_conv_kernel_dim", "mamba_ssm_dtype",
    ),
    activations={"silu": ACTIVATIONS["silu"]},  # the convolution has it, too
    more=layers_of_qwen_3_5,
    tensors={
        "recurrent": ("linear_attn",),
        "recurrent.linear_qkv": tuple(f"linear_attn.in_proj_{part}" for part in ("qkv", "z", "b", "a")),
        "recurrent.conv1d": ("linear_attn.conv1d",),
        "recurrent.norm": ("linear_attn.norm",),
        "recurrent.linear_proj": ("linear_attn.out_proj",),
    },
    layer_types=("full_attention", "linear_attention"),
    rope_keys=("mrope_section", "mrope_interleaved"),  # for text, all three axes have the same position
    ignored=("full_attention_interval", "mtp_num_hidden_layers", "mtp_use_dedicated_embeddings"),
    neutral={"attn_output_gate": (True,), "output_gate_type": ("swish", "silu")},
)  # fmt: skip

UNLIMITED_TIME_STEP = {"time_step_limit": ([0, math.inf], (0, math.inf), [0, {"__float__": "Infinity"}])}  # of Mamba-2
# Older versions of transformers call the first two "mamba" and "attention".
NEMOTRON_H_MIXERS = {
    "linear_attention": "recurrent", "full_attention": "attention", "mlp": "mlp", "moe": "moe", "mamba": "recurrent",
    "attention": "attention",
}  # fmt: skip
NEMOTRON_H_TENSORS = {
    "embedding.word_embeddings": ("backbone.embeddings",),
    "decoder.layers": ("backbone.layers",),
    "decoder.final_layernorm": ("backbone.norm_f",),
    "input_layernorm": ("norm",),
    "pre_mlp_layernorm": ("norm",),
    "self_attention.linear_qkv": ("mixer.q_proj", "mixer.k_proj", "mixer.v_proj"),
    "self_attention.linear_proj": ("mixer.o_proj",),
    "recurrent": ("mixer",),
    "recurrent.linear_qkv": ("mixer.in_proj",),
    "recurrent.conv1d": ("mixer.conv1d",),
    "recurrent.norm": ("mixer.norm",),
    "recurrent.linear_proj": ("mixer.out_proj",),
    "mlp.linear_fc1": ("mixer.up_proj",),
    "mlp.linear_fc2": ("mixer.down_proj",),
    "mlp.router": ("mixer.gate",),
    "mlp.experts.linear_fc1": ("mixer.experts.{expert}.up_proj",),
    "mlp.experts.linear_fc2": ("mixer.experts.{expert}.down_proj",),
    "mlp.shared_expert.linear_fc1": ("mixer.shared_experts.up_proj",),
    "mlp.shared_expert.linear_fc2": ("mixer.shared_experts.down_proj",),
    "mlp.to_latent": ("mixer.fc1_latent_proj",),
    "mlp.from_latent": ("mixer.fc2_latent_proj",),
}
NEMOTRON_H_KEPT = (
    "layers_block_type", "n_groups", "mamba_num_heads", "ssm_state_size", "mamba_head_dim", "conv_kernel",
    "use_conv_bias", "n_routed_experts", "num_experts_per_tok", "norm_topk_prob", "moe_intermediate_size",
    "moe_latent_size", "moe_shared_expert_intermediate_size", "n_group", "topk_group", "routed_scaling_factor",
    # for other programs
    "chunk_size", "expand", "time_step_min", "time_step_max", "time_step_floor", "mamba_ssm_cache_dtype",
    "moe_shared_expert_overlap", "rescale_prenorm_residual", "use_mamba_kernels", "output_router_logits",
)  # fmt: skip
# Of multi-token prediction, which is left out, and copies of other keys that transformers does not read.
NEMOTRON_H_IGNORED = (
    "hybrid_override_pattern", "num_nextn_predict_layers", "mtp_layers_block_type", "mtp_hybrid_override_pattern",
    "num_logits_to_keep", "norm_eps", "attention_head_dim", "mamba_state_dim", "mamba_num_groups", "num_query_groups",
    "time_step_rank", "hidden_dropout",
)  # fmt: skip


def layers_of_nemotron_h(hf: Mapping) -> dict:
    sublayers = [NEMOTRON_H_MIXERS[kind] for kind in hf["layers_block_type"]]
    recurrence = {
        "kind": "mamba2", "num_groups": hf["n_groups"], "num_heads": hf["mamba_num_heads"],
        "key_dim": hf["ssm_state_size"], "value_dim": hf["mamba_head_dim"], "conv_size": hf["conv_kernel"],
        "conv_bias": hf["use_conv_bias"],
    }  # fmt: skip
    experts = {
        "num_moe_experts": hf["n_routed_experts"],
        "moe_router_topk": hf["num_experts_per_tok"],
        "moe_router_load_balancing_type": "none",
        **weights_of_experts(hf),
        "expert_ffn_size": hf["moe_intermediate_size"],
        "expert_latent_size": hf["moe_latent_size"],
        "shared_expert_size": hf["moe_shared_expert_intermediate_size"],
        "sigmoid_routing": {
            "num_groups": hf["n_group"], "top_groups": hf["topk_group"], "scale": hf["routed_scaling_factor"]
        },
    }  # fmt: skip
    return {"sublayers": sublayers, "recurrence": recurrence, **(experts if "moe" in sublayers else {})}


def biases_and_clamps_of_gpt_oss(hf: Mapping) -> dict:
    clamps = [hf.get("swiglu_alpha", 1.702), hf.get("swiglu_limit", 7.0)]
    return {"bias": True, "mlp_bias": True, "attention_bias": hf["attention_bias"], "clamped_swiglu": clamps}


def without(keys: Mapping[str, str], *absent: str) -> dict[str, str]:
    return {theirs: ours for theirs, ours in keys.items() if theirs not in absent}


GEMMA_4 = Family(
    "gemma4_text",
    "Gemma 4 E2B, E4B, 26B-A4B and 31B (text only)",
    always={"norms": "both", "qk_layernorm": True, "value_norm": True, "attention_scale": 1.0, "layer_scalar": True},
    options=("attention_bias",),
    keys={"final_logit_softcapping": "logit_softcap"},
    kept=(*gemma_4.KEPT, *gemma_4.OPTIONAL_PARTS),
    activation_key="hidden_activation",
    common_keys=without(KEYS, "intermediate_size", "rope_theta", "rope_scaling"),
    more=gemma_4.settings,
    tensors=gemma_4.TENSORS,
    ignored=("per_layer_config",),  # `problem` checks that the kept keys say the same
    has_fused_experts=True,
    not_in_peft=("experts",),
    problem=gemma_4.problem,
)
LFM_2 = Family(
    "lfm2",
    "LFM2 and LFM2.5, dense",
    always={"qk_layernorm": True},
    keys={"norm_eps": "layernorm_epsilon"},
    kept=(*lfm.KEPT, *lfm.MLP_WIDTH_KEYS, "full_attn_idxs"),
    activation_key=None,
    common_keys=without(KEYS, "intermediate_size", "rms_norm_eps"),
    more=lfm.settings_of_2,
    tensors=lfm.TENSORS_2,
    layer_types=("full_attention", "conv"),
    ignored=lfm.IGNORED,
    neutral={"block_use_swiglu": (True,), "use_pos_enc": (True,)},
)
GRANITE_MOE = Family(
    "granitemoe",
    "Granite 3 with experts: 1B-A400M and 3B-A800M",
    options=("attention_bias",),
    keys=granite.MULTIPLIERS,
    kept=("logits_scaling", "num_local_experts", "num_experts_per_tok", *HF_TRAINING_OF_EXPERTS),
    more=granite.settings_of_3,
    tensors=granite.EXPERT_TENSORS,
    has_fused_experts=True,
    not_in_peft=("experts",),
    renamed=granite.RENAMED,
    problem=granite.problem_of_experts,
)

FAMILIES = {
    family.model_type: family
    for family in (
        Family(
            "llama",
            "Llama 2, 3, 3.1, 3.2 and 3.3, DeepSeek-R1-Distill-Llama, SmolLM2, TinyLlama, Yi, Code Llama",
            options=("attention_bias", "mlp_bias"),
        ),
        Family(
            "mistral",
            "Mistral 7B v0.1 to v0.3, Mistral Nemo, Mistral Small 3.1 and 3.2 (text only)",
            options=("sliding_window",),
        ),
        Family(
            "qwen2",
            "Qwen2, Qwen2.5, DeepSeek-R1-Distill-Qwen",
            always={"qkv_bias": True},
            options=("sliding_window", "use_sliding_window"),
            kept=WINDOW_IN_SOME_LAYERS,
        ),
        Family(
            "qwen3",
            "Qwen3",
            always={"qk_layernorm": True},
            options=("attention_bias", "sliding_window", "use_sliding_window"),
            kept=WINDOW_IN_SOME_LAYERS,
        ),
        Family("gemma", "Gemma 1, CodeGemma", always=GEMMA, options=("attention_bias",), more=gemma_scales),
        Family(
            "gemma2",
            "Gemma 2",
            activation_key="hidden_activation",
            always={**GEMMA, "norms": "both"},
            options=("attention_bias", "sliding_window"),
            keys={"attn_logit_softcapping": "attention_softcap", "final_logit_softcapping": "logit_softcap"},
            kept=("query_pre_attn_scalar", "layer_types"),
            more=gemma_2_scales,
            tensors=GEMMA_2_TENSORS,
        ),
        Family(
            "gemma3_text",
            "Gemma 3 (text only)",
            activation_key="hidden_activation",
            always={**GEMMA, "norms": "both", "qk_layernorm": True},
            options=("attention_bias", "sliding_window"),
            keys={
                "attn_logit_softcapping": "attention_softcap",
                "final_logit_softcapping": "logit_softcap",
                "rope_local_base_freq": "window_rotary_base",
            },
            kept=("query_pre_attn_scalar", "layer_types"),
            more=gemma_2_scales,
            tensors=GEMMA_2_TENSORS,
        ),
        Family(
            "phi3",
            "Phi-3, Phi-3.5 and Phi-4 with their minis",
            options=("partial_rotary_factor", "sliding_window"),
            kept=("rope_scaling", "max_position_embeddings", "original_max_position_embeddings"),
            more=phi_3_scaling,
            tensors={"self_attention.linear_qkv": ("self_attn.qkv_proj",), "mlp.linear_fc1": ("mlp.gate_up_proj",)},
        ),
        Family(
            "olmo2",
            "OLMo 2",
            always={"norms": "after", "qk_layernorm": True, "norms_of_all_heads": True},
            options=("attention_bias",),
        ),
        Family(
            "olmo3",
            "OLMo 3",
            always={"norms": "after", "qk_layernorm": True, "norms_of_all_heads": True},
            options=("attention_bias", "sliding_window"),
            kept=("layer_types",),
            more=lambda hf: {"window_rotary_base": hf["rope_theta"]},  # RoPE is scaled in the other layers alone
        ),
        Family(
            "exaone4",
            "EXAONE 4.0",
            always={"norms": "after", "qk_layernorm": True},
            options=("sliding_window",),
            kept=("layer_types", "sliding_window_pattern"),
            more=rotary_layers_of_exaone,
        ),
        Family(
            "granite",
            "Granite 3",
            options=("attention_bias", "mlp_bias"),
            keys=granite.MULTIPLIERS,
            kept=("logits_scaling",),
            more=granite.settings_of_3,
        ),
        Family(
            "smollm3",
            "SmolLM3",
            options=("attention_bias", "mlp_bias", "sliding_window", "use_sliding_window"),
            kept=("no_rope_layers", "no_rope_layer_interval", "layer_types"),
            more=lambda hf: {"rotary_layers": [number for number, has in enumerate(hf["no_rope_layers"]) if has]},
        ),
        Family(
            "gpt2",
            "GPT-2, DistilGPT2, DialoGPT",
            always=GPT_2,
            kept=("n_inner", "activation_function", "attn_pdrop", "embd_pdrop", "resid_pdrop"),
            activation_key="activation_function",
            activations=PLAIN_ACTIVATIONS,
            common_keys=GPT_2_KEYS,
            more=sizes_of_gpt_2,
            tensors=GPT_2_TENSORS,
        ),
        Family(
            "mixtral",
            "Mixtral 8x7B and 8x22B",
            always={"moe_router_load_balancing_type": "none", "moe_router_pre_softmax": False},
            options=("sliding_window",),
            keys={"num_local_experts": "num_moe_experts", "num_experts_per_tok": "moe_router_topk"},
            kept=HF_TRAINING_OF_EXPERTS,
            tensors={
                "mlp.router": ("block_sparse_moe.gate",),
                "mlp.experts.linear_fc1": (
                    "block_sparse_moe.experts.{expert}.w1",
                    "block_sparse_moe.experts.{expert}.w3",
                ),
                "mlp.experts.linear_fc2": ("block_sparse_moe.experts.{expert}.w2",),
            },
        ),
        Family(
            "qwen3_moe",
            "Qwen3 30B-A3B and 235B-A22B",
            always={"moe_router_load_balancing_type": "none", "qk_layernorm": True},
            options=("attention_bias", "sliding_window", "use_sliding_window"),
            keys={**EXPERTS, "moe_intermediate_size": "ffn_hidden_size"},
            kept=("intermediate_size", "norm_topk_prob", "max_window_layers", *HF_TRAINING_OF_EXPERTS),
            more=weights_of_experts,
        ),
        Family(
            "olmoe",
            "OLMoE",
            always={"moe_router_load_balancing_type": "none", "qk_layernorm": True, "norms_of_all_heads": True},
            options=("attention_bias",),
            keys=EXPERTS,
            kept=("norm_topk_prob", *HF_TRAINING_OF_EXPERTS),
            more=weights_of_experts,
        ),
        Family(
            "ministral3",
            "Ministral 3 and Devstral Small 2 (text only)",
            options=("sliding_window",),
            more=query_scaling_of_ministral,
            rope_keys=("llama_4_scaling_beta", "original_max_position_embeddings", "max_position_embeddings"),
        ),
        QWEN_3_5,
        replace(
            QWEN_3_5,
            model_type="qwen3_5_moe_text",
            models="Qwen3.5 and 3.6 with experts, such as 35B-A3B (text only)",
            not_in_peft=("experts",),
            always={
                **QWEN_3_5.always,
                "moe_router_load_balancing_type": "none",
                "moe_router_pre_softmax": False,
                "shared_expert_gate": True,
            },
            keys={
                **EXPERTS,
                "moe_intermediate_size": "ffn_hidden_size",
                "shared_expert_intermediate_size": "shared_expert_size",
            },
            kept=(*QWEN_3_5.kept, *HF_TRAINING_OF_EXPERTS),
            common_keys=without(KEYS, "intermediate_size"),
            neutral={**QWEN_3_5.neutral, "norm_topk_prob": (True,)},
        ),
        Family(
            "nemotron_h",
            "Nemotron-H, Nemotron Nano 2, Nemotron 3, in BF16",
            not_in_peft=("experts", "out_proj"),
            always={"position_embedding_type": "none", "rotary_base": 10000.0, "rope_scaling": None},
            keys={"layer_norm_epsilon": "layernorm_epsilon"},
            kept=NEMOTRON_H_KEPT,
            activation_key="mlp_hidden_act",
            activations={"relu2": ("squared-relu", False)},
            common_keys=without(KEYS, "rms_norm_eps", "rope_theta", "rope_scaling"),
            more=layers_of_nemotron_h,
            tensors=NEMOTRON_H_TENSORS,
            layer_types=tuple(NEMOTRON_H_MIXERS),
            ignored=NEMOTRON_H_IGNORED,
            neutral=UNLIMITED_TIME_STEP,
        ),
        Family(
            "gpt_oss",
            "gpt-oss-20b and gpt-oss-120b, in MXFP4 or BF16",
            always={
                "moe_router_load_balancing_type": "none",
                "moe_router_pre_softmax": False,
                "router_bias": True,
                "attention_sinks": True,
            },
            options=("attention_bias", "sliding_window"),
            keys={"num_local_experts": "num_moe_experts", "num_experts_per_tok": "moe_router_topk"},
            kept=("layer_types", "swiglu_alpha", "swiglu_limit", "initial_context_length", *HF_TRAINING_OF_EXPERTS),
            activations={"silu": ACTIVATIONS["silu"]},
            more=biases_and_clamps_of_gpt_oss,
            tensors={
                "self_attention.core_attention": ("self_attn",),
                "mlp.router": ("mlp.router",),
                # our names for one expert's part of the fused tensors
                "mlp.experts.linear_fc1": ("mlp.experts.{expert}.transposed_gate_up_proj",),
                "mlp.experts.linear_fc2": ("mlp.experts.{expert}.transposed_down_proj",),
            },
            ignored=("experts_per_token",),
            has_fused_experts=True,
            not_in_peft=("experts",),
        ),
        GEMMA_4,
        replace(
            GEMMA_4,
            model_type="gemma4_unified_text",
            models="Gemma 4 12B (text only)",
            kept=gemma_4.KEPT,
            ignored=(*GEMMA_4.ignored, "vocab_size_per_layer_input"),
            neutral={"hidden_size_per_layer_input": (0,), "enable_moe_block": (False,)},
            not_in_peft=(),
        ),
        LFM_2,
        replace(
            LFM_2,
            model_type="lfm3",
            models="LFM3, dense",
            kept=(*lfm.KEPT, "sliding_window", "rope_parameters", "use_sandwich_norm", "use_attention_gate"),
            common_keys=without(KEYS, "rms_norm_eps", "rope_theta", "rope_scaling"),
            more=lfm.settings_of_3,
            tensors=lfm.TENSORS_3,
            layer_types=("full_attention", "sliding_attention", "conv"),
            ignored=(),
            renamed={".self_attn.g_proj.": ".self_attn.gate_proj."},
        ),
        GRANITE_MOE,
        replace(
            GRANITE_MOE,
            model_type="granitemoehybrid",
            models="Granite 4.0: dense, with Mamba layers (H), and with experts (H Tiny, H Small)",
            kept=(*GRANITE_MOE.kept, *granite.KEPT_OF_4),
            activations={"silu": ACTIVATIONS["silu"]},  # the convolution has it, too
            common_keys=without(KEYS, "intermediate_size"),
            more=granite.settings_of_4,
            tensors=granite.TENSORS_OF_4,
            layer_types=("full_attention", "linear_attention"),
            ignored=("init_method",),
            neutral={**UNLIMITED_TIME_STEP, "normalization_function": ("rmsnorm",)},
            problem=granite.problem_of_4,
        ),
    )
}
