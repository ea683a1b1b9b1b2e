"""The options that are combined, and a seeded set of cases in which each allowed pair of their values occurs."""

import itertools
import re

WINDOWS = {"sliding_window": 4, "layer_types": ["sliding_attention", "full_attention"] * 2}
FAMILIES = {
    "llama": {},
    "gpt2": {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0},
    "olmo2": {},
    "gemma3_text": WINDOWS,
    "gemma4_text": WINDOWS,
    "qwen3_moe": {},
    "gpt_oss": WINDOWS,
    "granitemoehybrid": {"mamba_chunk_size": 8, "mamba_n_groups": 2},
    "qwen3_5_moe_text": {"layer_types": ["linear_attention", "full_attention"] * 2},
    "lfm2": {"layer_types": ["conv", "full_attention"] * 2},
    "nemotron_h": {"chunk_size": 8},
}
WITH_EXPERTS = {"qwen3_moe", "gpt_oss", "granitemoehybrid", "qwen3_5_moe_text", "nemotron_h"}
TP = "model.tensor_model_parallel_size=2"
PP = "model.pipeline_model_parallel_size=2"
LAYOUTS = {
    "one": [],
    "dp": [],
    "tp": [TP],
    "sp": [TP, "++model.sequence_parallel=True"],
    "pp": [PP],
    "vpp": [PP, "++model.virtual_pipeline_model_parallel_size=2"],
    "ep": ["++model.expert_model_parallel_size=2"],
}
# Patterns of the frozen parameters' names in transformers.
FROZEN = {
    "no_embedding": r"embed|wte|wpe",
    "no_lower_half": r"embed|wte|wpe|\.(layers|h)\.[01]\.",
    "no_upper_half": r"lm_head|\.(layers|h)\.[23]\.",
    "no_norms": r"norm|ln_",
    "no_mlps": r"\.(mlp|feed_forward|shared_mlp|block_sparse_moe|experts)\.",
    "only_norms": r"^(?!.*(norm|ln_))",
    "only_layer_1": r"^(?!.*\.(layers|h)\.1\.)",
    "only_last_layer": r"^(?!.*\.(layers|h)\.3\.)",
}
LORA = {
    "lora_qkv": {"target_modules": ["attention_qkv"]},
    "lora_all": {"target_modules": ["all"], "alpha": 8},
    "lora_mlp_fc2": {"target_modules": ["mlp_fc2"]},
    "lora_top": {"target_modules": ["all"], "layer_selection": [3, 4]},
    "lora_only_b": {"target_modules": ["all"]},
}
CHECKPOINTING = {
    "none": {},
    "selective": {"granularity": "selective"},
    "each": {"granularity": "full", "method": "uniform", "num_layers": 1},
    "block": {"granularity": "full", "method": "block", "num_layers": 1},
}
MCORE = "model.optim.name=mcore_distributed_optim"
OPTIMIZERS = {
    "adamw": [],
    "own": [],
    "mcore": [MCORE],
    "mcore_overlap": [MCORE, "model.optim.overlap_grad_sync=True", "++model.optim.overlap_param_sync=True"],
}
FURTHER = {
    "plain": [],
    "load_from_nemo": [],
    "small_packs": ["++model.rs.training.max_tokens_per_pack=20"],
    "nemo_backend": ["++model.rs.generation.backend=nemo"],
    "few_rows": ["++model.rs.generation.max_rows_in_flight=2"],
    "streamed": ["++model.rs.training.stream_adam_states=True"],
}
FACTORS = {
    "layout": list(LAYOUTS),
    "family": list(FAMILIES),
    "trained": ["all", *FROZEN, *LORA],
    "chosen": ["first", "after a step", "undone after a step"],  # when `trained` applies
    "tied": [True, False],
    "optimizer": list(OPTIMIZERS),
    "precision": ["32", "bf16"],
    "checkpointing": list(CHECKPOINTING),
    "packing": [True, False],
    "loss": ["default", "weights", "token_losses", "all_logits"],
    "calls": [1, 2],
    "batch": ["even", "uneven", "empty", "same_prompt"],
    "micro_batch": [1, 2],
    "hooks": [True, False],
    "clipping": ["ours", "torch"],
    "further": list(FURTHER),
}


def is_frozen(kind, name):
    return kind in FROZEN and re.search(FROZEN[kind], name) is not None


def is_allowed(case):
    """Return False for a whole or partial case that the manual rules out, or that cannot be compared."""
    get = case.get
    ruled_out = [
        get("trained") in LORA and get("layout") in ("sp", "ep"),
        get("trained") == "lora_top" and get("layout") in ("pp", "vpp"),  # a stage would have no adapters
        get("layout") == "ep" and get("family", "gpt_oss") not in WITH_EXPERTS,
        get("family") == "gemma4_text" and get("precision") == "bf16",  # too sensitive to rounding
        get("further") == "streamed" and (get("precision") == "32" or get("optimizer") in ("adamw", "own")),
        get("further") == "small_packs" and get("packing") is False,
        get("family") == "nemotron_h" and get("tied"),
    ]
    return not any(ruled_out)


def covering_set(rng):
    """Yield cases, chosen greedily, until each allowed pair of values has occurred."""
    values = [(key, value) for key, options in FACTORS.items() for value in options]
    pairs = (dict(pair) for pair in itertools.combinations(values, 2))
    missing = {frozenset(pair.items()) for pair in pairs if len(pair) == 2 and is_allowed(pair)}
    while missing:
        need_ranks = [pair for pair in missing if dict(pair).keys() != {"family", "trained"}]
        first = rng.choice(sorted(map(sorted, need_ranks or missing), key=repr))
        case = _completed(dict(first) if need_ranks else dict(first, layout="one"), missing, rng)
        if case is not None:
            missing -= set(map(frozenset, itertools.combinations(case.items(), 2)))
            yield {key: case[key] for key in FACTORS} | {"seed": rng.randrange(10**6)}
        elif rng.random() < 0.1:  # it may be a pair that no whole case allows
            missing.discard(frozenset(first))


def _completed(case, missing, rng):
    for key in rng.sample([key for key in FACTORS if key not in case], len(FACTORS) - len(case)):
        gains = {}
        for value in FACTORS[key]:
            if is_allowed(case | {key: value}):
                num_new = sum(frozenset([(key, value), other]) in missing for other in case.items())
                gains[value] = num_new + rng.random() + 0.4 * (value == "32")  # float32 allows a tighter comparison
        if not gains:
            return None
        case[key] = max(gains, key=gains.get)
    return case
