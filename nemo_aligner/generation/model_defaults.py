"""Sorts the keys of a model's generation_config.json: sampling applies them, ignores them, or reports them."""

from collections.abc import Iterable, Mapping
from typing import Any

from nemo_aligner.generation.settings import SamplingParams

# The end tokens are applied by `set_end_ids`. Of `bad_words_ids`, only the entries of one token are applied.
APPLIED = ("eos_token_id", "stop_string_token_ids", "suppress_tokens", "begin_suppress_tokens", "bad_words_ids")
# They describe the file, choose an implementation or the form of the result, or apply only to beam search, to
# speculative decoding or to encoder-decoder models.
WITHOUT_EFFECT = (
    "transformers_version", "bos_token_id", "pad_token_id", "decoder_start_token_id", "use_cache",
    "cache_implementation", "cache_config", "max_cache_len", "compile_config", "disable_compile", "low_memory",
    "continuous_batching_config", "prefill_chunk_size", "renormalize_logits", "remove_invalid_values",
    "output_attentions", "output_hidden_states", "output_scores", "output_logits", "return_dict_in_generate",
    "return_legacy_cache", "num_return_sequences", "early_stopping", "length_penalty", "diversity_penalty",
    "num_beam_groups", "use_mtp", "is_assistant", "num_assistant_tokens", "num_assistant_tokens_schedule",
    "assistant_confidence_threshold", "assistant_early_exit", "assistant_lookbehind", "target_lookbehind",
    "prompt_lookup_num_tokens", "max_matching_ngram_size", "speculation_type", "trust_remote_code",
)  # fmt: skip
# These are off at 1. All other keys are off if they are 0, false, empty or null.
_OFF_AT_ONE = ("num_beams", "typical_p", "encoder_repetition_penalty", "guidance_scale")


def generation_config_of(model_cfg: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the Hugging Face generation config that is stored in `model_cfg`, or an empty mapping."""
    return model_cfg.get("hf_generation_config") or {}


def suppressed_tokens(config: Mapping[str, Any]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the token ids that a generation config bans everywhere, and the ids that it bans as the first token."""
    ends = _ids(config.get("eos_token_id"))  # transformers does not let `bad_words_ids` ban them
    words = [ids[0] for ids in map(_ids, _entries(config, "bad_words_ids")) if len(ids) == 1 and ids[0] not in ends]
    return (*_ids(config.get("suppress_tokens")), *words), _ids(config.get("begin_suppress_tokens"))


def unused_settings(config: Mapping[str, Any], sampling: SamplingParams) -> dict[str, Any]:
    """Return the entries of a Hugging Face generation config that sampling with `sampling` does not follow.

    Only entries with which transformers or vLLM would sample differently are included.
    """
    ours = {**vars(sampling), "do_sample": not sampling.use_greedy, **dict.fromkeys(_OFF_AT_ONE, 1)}
    phrases = [ids for ids in _entries(config, "bad_words_ids") if len(_ids(ids)) > 1]
    others = {key: value for key, value in config.items() if key not in (*APPLIED, *WITHOUT_EFFECT)}
    return {
        key: value
        for key, value in {**others, "bad_words_ids": phrases}.items()
        if value is not None and not key.startswith("_") and _is_in_effect(key, value, ours)
    }


def _is_in_effect(key: str, value: Any, ours: Mapping[str, Any]) -> bool:
    if key in ours:
        return bool(value != ours[key])
    return bool(value) or key.endswith("_token_id")  # 0 is a token


def _entries(config: Mapping[str, Any], key: str) -> list[Any]:
    value = config.get(key)
    return list(value) if isinstance(value, Iterable) else []


def _ids(value: Any) -> tuple[int, ...]:
    """Return the token ids in a value that is one id, a list of ids, or None."""
    return tuple(each for each in (value if isinstance(value, Iterable) else [value]) if isinstance(each, int))
