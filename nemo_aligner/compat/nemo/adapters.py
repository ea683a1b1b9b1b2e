"""NeMo 2.0.0's LoRA adapters without Transformer Engine and Apex, and for models that normalize queries and keys.

Both packages are required at import but not used: adapters are added to layers derived from megatron-core's, and LoRA
has no norm. Attention with adapters leaves out the norms of its heads. Removal: with a NeMo whose adapters import
without these packages, and whose `MCoreSelfAttentionMixin` calls `q_layernorm`.
"""

import sys
import types

from omegaconf import DictConfig


def apply() -> None:
    from nemo.collections.nlp.modules.common.megatron.adapters import parallel_adapters
    from nemo.collections.nlp.parts import peft_config
    from nemo.collections.nlp.parts.mixins import nlp_adapter_mixins

    parallel_adapters.HAVE_APEX = True
    if not hasattr(nlp_adapter_mixins, "swap_mcore_mixin"):
        mixins = _import_mixins()
        nlp_adapter_mixins.swap_mcore_mixin = mixins.swap_mcore_mixin
        peft_config.MCoreSelfAttentionMixin = mixins.MCoreSelfAttentionMixin
        peft_config.MCoreMLPMixin = mixins.MCoreMLPMixin
    _normalize_heads(peft_config.MCoreSelfAttentionMixin)


def _normalize_heads(attention: type) -> None:
    without_norms = attention.get_query_key_value_tensors
    if without_norms.__module__ == __name__:
        return

    def get_query_key_value_tensors(self, hidden_states, key_value_states=None):
        query, key, value = without_norms(self, hidden_states, key_value_states)
        if self.q_layernorm is not None:
            query, key = self.q_layernorm(query), self.k_layernorm(key)
        return query, key, value

    attention.get_query_key_value_tensors = get_query_key_value_tensors


def lora_config(cfg: DictConfig):
    """NeMo's `LoraPEFTConfig`, in which each expert has the adapters of a dense MLP.

    NeMo would give each of E experts E adapters, and use one. Removal: with a NeMo that gives it one.
    """
    from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig

    num_experts, dense = cfg.get("num_moe_experts"), cfg.copy()
    if num_experts:
        dense.num_moe_experts = None
    config = LoraPEFTConfig(dense)
    for places in config.name_key_to_mcore_mixins.values():
        ((place, mixin),) = places
        if place == "mlp" and num_experts:
            places[:] = [(f"mlp.experts.local_experts.{number}", mixin) for number in range(num_experts)]
    return config


def _import_mixins():
    """The module imports one name of Transformer Engine, but handles that name being None."""
    name = "megatron.core.extensions.transformer_engine"
    sys.modules[name] = types.ModuleType(name)
    sys.modules[name].SplitAlongDim = None
    try:
        from nemo.collections.nlp.modules.common.megatron.adapters import mcore_mixins
    finally:
        del sys.modules[name]
    return mcore_mixins
