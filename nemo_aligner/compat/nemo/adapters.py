"""NeMo 2.0.0's LoRA adapters without Transformer Engine and Apex, and for models that normalize queries and keys.

Both packages are required at import but not used: adapters are added to layers derived from megatron-core's, and LoRA
has no norm. Attention with adapters leaves out the norms of its heads. Removal: with a NeMo whose adapters import
without these packages, and whose `MCoreSelfAttentionMixin` calls `q_layernorm`.
"""

import functools
import sys
import types
from collections.abc import Mapping
from dataclasses import replace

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
        peft_config.MCoreSequentialMLPMixin = mixins.MCoreSequentialMLPMixin
    _normalize_heads(peft_config.MCoreSelfAttentionMixin)
    for mixin in (peft_config.MCoreSelfAttentionMixin, peft_config.MCoreMLPMixin):
        mixin.class_without_adapters = mixin.__bases__[0]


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


def add_lora_(model, cfg: DictConfig, linears: Mapping[str, str]) -> None:
    """NeMo's `add_adapter` for LoRA, with an adapter for every module that has the targeted layer, in its size.

    NeMo finds layers by their path and assumes one size for all. It would give each of E experts E adapters, and use
    one. Removal: with a NeMo that wraps the linear layers themselves.

    Args:
        linears: name of an adapter -> the attribute of its linear layer.
    """
    from megatron.core import parallel_state
    from nemo.collections.nlp.parts.mixins.nlp_adapter_mixins import NLPAdapterModelMixin, swap_mcore_mixin
    from nemo.collections.nlp.parts.peft_config import LoraPEFTConfig

    def add_to(path, module, name, adapter_cfg, mixins):
        linear = getattr(module, linears[name], None)
        if linear is None:
            return
        shape = list(linear.weight.shape)
        shape[adapter_cfg.input_is_parallel] *= parallel_state.get_tensor_model_parallel_world_size()
        ((_, mixin),) = mixins[name]
        if getattr(module, "applies_adapters", False):
            module.__class__ = _holding_adapters(getattr(module, "class_without_adapters", type(module)))
        else:
            swap_mcore_mixin(module, mixin)
        module.add_adapter(
            name=name,
            cfg=replace(adapter_cfg, out_features=shape[0], in_features=shape[1]),
            model_parallel_config=model.model_parallel_config,
        )

    dense = cfg.copy()
    if dense.get("num_moe_experts"):
        dense.num_moe_experts = None
    model._check_and_add_adapter = add_to
    try:
        NLPAdapterModelMixin.add_adapter(model, LoraPEFTConfig(dense))
    finally:
        del model._check_and_add_adapter


@functools.cache
def _holding_adapters(kind: type) -> type:
    """NeMo's mixins would replace the forward pass of a module that calls its adapters itself."""
    from nemo.core.classes.mixins.adapter_mixins import AdapterModuleMixin

    return type(kind.__name__, (kind, AdapterModuleMixin), {"class_without_adapters": kind})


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
