"""Transformer layers in plain torch, for use without Transformer Engine or without a GPU.

The parameters have the names, shapes and tensor-parallel sharding of megatron-core's own layers, and the checkpoint
keys of its Transformer Engine spec, so archives written with either can be restored here and vice versa.

Shapes (Megatron puts the sequence first): hidden_SBH, query_SBND, key_TBGD, value_TBGD with S query positions, T key
positions, B rows, H hidden size, N heads and G key/value groups of this tensor-parallel rank, D channels per head.
"""

import contextlib
import functools
import re
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace

import torch
from megatron.core import parallel_state
from megatron.core.fusions.fused_bias_dropout import get_bias_dropout_add
from megatron.core.tensor_parallel import get_cuda_rng_tracker
from megatron.core.tensor_parallel.layers import ColumnParallelLinear, RowParallelLinear
from megatron.core.transformer.attention import SelfAttention, SelfAttentionSubmodules
from megatron.core.transformer.enums import AttnMaskType
from megatron.core.transformer.identity_op import IdentityFuncOp, IdentityOp
from megatron.core.transformer.mlp import MLP, MLPSubmodules
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules, get_num_layers_to_build
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import TransformerLayer, TransformerLayerSubmodules
from megatron.core.utils import make_viewless_tensor

from nemo_aligner.layers.adapters import LINEARS
from nemo_aligner.layers.all_heads_norm import AllHeadsNorm
from nemo_aligner.layers.attend import attend_causally, level, query_scale
from nemo_aligner.layers.attention_layer import AttentionLayer
from nemo_aligner.layers.config import attention_options, num_rotated_channels, with_settings
from nemo_aligner.layers.fused_layer import fused_layer
from nemo_aligner.layers.heads import angles_of_layer, kv_key
from nemo_aligner.layers.hooks import has_script_hook
from nemo_aligner.layers.mixture_layer import MixtureOfExperts, check_experts
from nemo_aligner.layers.norm import Norm
from nemo_aligner.layers.overrides import all_values, pipeline_problem
from nemo_aligner.layers.packed_attention import packed_attention
from nemo_aligner.layers.per_layer_inputs import PerLayerGateModule
from nemo_aligner.layers.recurrent_layer import RecurrentLayer
from nemo_aligner.layers.sharded_module import ShardedModule

# Transformer Engine fuses a norm into the linear layer after it, if there is just one; checkpoints use its names.
FUSED_NORMS = (
    ("input_layernorm.", "self_attention.linear_qkv.layer_norm_"),
    ("pre_mlp_layernorm.", "mlp.linear_fc1.layer_norm_"),
)
# Settings with which megatron-core's `SelfAttention` does not suffice.
_OF_ATTENTION_LAYER = "attention_gate", "value_norm", "values_from_keys", "layer_overrides"


class ScaledDotProductAttention(ShardedModule):
    """Causal attention through `torch.nn.functional.scaled_dot_product_attention`, as `options` say.

    Without an `attention_mask` attention is causal; a mask, [B or 1, 1, S, T] bool with True = blocked, is applied as
    is and must then be causal itself.
    """

    def __init__(
        self,
        config: TransformerConfig,
        layer_number: int,
        attn_mask_type: AttnMaskType,
        attention_type: str,
        attention_dropout: float | None = None,
        **_,  # later versions of megatron-core pass more, for context parallelism
    ):
        super().__init__(config=config)
        self.dropout = config.attention_dropout if attention_dropout is None else attention_dropout
        self.options = attention_options(config, layer_number - 1)  # `Layer` knows the number over all stages
        if getattr(config, "attention_sinks", False):
            self.add_parameter("sinks", torch.zeros(config.num_attention_heads // config.tensor_model_parallel_size))

    def forward(self, query, key, value, attention_mask, attn_mask_type=None, packed_seq_params=None, **_):
        """Attend from query_SBND to key_TBGD and value_TBGD; returns [S, B, N * D].

        Fewer queries than keys (decode from a KV cache) are those of the last positions. With `packed_seq_params`,
        which are `PackedSequences`, megatron-core omits the dimension B, and attention is causal within each sequence.
        """
        options = replace(self.options, sinks=getattr(self, "sinks", None))
        query, dropout = level(query, options), self.dropout if self.training else 0.0
        if options.query_scaling is not None:
            positions = torch.arange(len(key) - len(query), len(key), device=query.device)
            positions = positions if packed_seq_params is None else packed_seq_params.positions_T
            scale = query_scale(positions, options.query_scaling).view(-1, *[1] * (query.dim() - 1))
            query = (query * scale).to(query.dtype)
        # heads are split over tensor-parallel ranks, so each rank draws its dropout from its own stream
        with get_cuda_rng_tracker().fork() if dropout > 0 else contextlib.nullcontext():
            if packed_seq_params is not None:
                return packed_attention(query, key, value, packed_seq_params, dropout, options).flatten(1)
            by_rows = (x.permute(1, 2, 0, 3) for x in (query, key, value))
            return attend_causally(*by_rows, options, dropout, attention_mask).permute(2, 0, 1, 3).flatten(2)


class Layer(TransformerLayer):
    """megatron-core's layer, with what `GPTConfig` adds to it.

    Over packs it runs as one autograd function where that computes the same.

    Args:
        overrides: its entry of `GPTConfig.layer_overrides`, which the configs of its attention and its MLP get.

    Attributes:
        reads, provides: names of carried tensors, see `carrying.py`; several, and one or None.
    """

    def __init__(self, config: TransformerConfig, *args, overrides: dict | None = None, **kwargs):
        super().__init__(with_settings(config, **overrides) if overrides else config, *args, **kwargs)
        self.config, self.num_rotated = config, num_rotated_channels(config)
        self._add_carrying(None if overrides is None else overrides.get("kv_source"))
        has_scalar = getattr(config, "layer_scalar", False)
        self.register_buffer("layer_scalar", torch.ones(1, dtype=config.params_dtype) if has_scalar else None)
        self.attention_options = attention_options(config, self.layer_number - 1)
        if isinstance(self.self_attention, SelfAttention):
            self._complete_attention(self.self_attention)
        self.post_attention_norm = self.post_mlp_norm = None
        if getattr(config, "norms", "before") != "before":
            self.post_attention_norm, self.post_mlp_norm = (
                Norm(config, config.hidden_size, config.layernorm_epsilon) for _ in range(2)
            )
        scale = getattr(config, "residual_scale", None)
        if self.post_attention_norm is not None or scale is not None:
            self.self_attn_bda = functools.partial(_joining, self.post_attention_norm, scale)
            self.mlp_bda = functools.partial(_joining, self.post_mlp_norm, scale)
        if getattr(config, "mlp_bias", None) is False:
            for mlp in (module for module in self.mlp.modules() if isinstance(module, MLP)):
                mlp.linear_fc1.bias = mlp.linear_fc2.bias = None

    def _add_carrying(self, kv_source: int | None) -> None:
        number, size = self.layer_number - 1, getattr(self.config, "per_layer_embedding_size", None)
        self.per_layer_gate = None if size is None else PerLayerGateModule(self.config, number, size)
        self.reads_kv = None if kv_source is None else kv_key(kv_source)
        self.reads = [key for key in (self.reads_kv, self.per_layer_gate and self.per_layer_gate.reads) if key]
        self.provides = kv_key(number) if number in all_values(vars(self.config), "kv_source") else None
        if self.provides is not None:
            self.self_attention.provides_kv = True

    def _complete_attention(self, attention: SelfAttention) -> None:
        attention.core_attention.options = self.attention_options
        if getattr(self.config, "attention_bias", None) is False:
            attention.linear_proj.bias = None
            if not self.config.add_qkv_bias:
                attention.linear_qkv.bias = None
        for norm in (attention.q_layernorm, attention.k_layernorm):
            for parameter in norm.parameters() if isinstance(norm, Norm) else ():
                # Every tensor-parallel rank has heads of its own, and so a part of the gradient. See `Norm`.
                parameter.sequence_parallel = True

    def forward(
        self, hidden_states, attention_mask, context=None, *args, rotary_pos_emb=None, packed_seq_params=None, **kwargs
    ):
        """`context` has the carried tensors, if the model has any, and is returned with this layer's."""
        table = None if rotary_pos_emb is None else rotary_pos_emb.chunk(2, dim=-1)[0]  # it has each angle twice
        angles = angles_of_layer(table, self.attention_options, self.num_rotated)
        if packed_seq_params is None or not can_fuse(self, hidden_states.dtype):
            if angles is not None:
                kwargs["rotary_pos_emb"] = rotary_pos_emb if self.config.rotary_interleaved else angles.tile(2)
            kwargs["packed_seq_params"] = packed_seq_params
            return self._through_modules(hidden_states, attention_mask, context, *args, **kwargs), context
        angles_TA = None if angles is None else angles.squeeze(1)
        output_T1H = fused_layer(self, hidden_states.squeeze(1), angles_TA, packed_seq_params, context).unsqueeze(1)
        # the pipeline schedule deallocates outputs it has sent, which is impossible for a view
        return make_viewless_tensor(output_T1H, requires_grad=output_T1H.requires_grad, keep_graph=True), context

    def _through_modules(self, hidden_SBH, attention_mask, carried, *args, **kwargs) -> torch.Tensor:
        if self.reads_kv is not None:
            self.self_attention.shared_kv = carried[self.reads_kv]
        try:
            hidden_SBH, _ = super().forward(hidden_SBH, attention_mask, None, *args, **kwargs)
        finally:
            shared_kv = vars(self.self_attention).pop("shared_kv", None)
        if self.provides is not None:
            carried[self.provides] = shared_kv
        if self.per_layer_gate is not None:
            hidden_SBH = hidden_SBH + self.per_layer_gate(hidden_SBH, carried[self.per_layer_gate.reads])
        return hidden_SBH if self.layer_scalar is None else hidden_SBH * self.layer_scalar


def _joining(norm: Norm | None, scale: float | None, training: bool, fused: bool) -> Callable:
    """How the output of attention or of the MLP joins the residual stream, in place of megatron-core's function."""
    join = get_bias_dropout_add(training, fused)

    def joined(output_and_bias, residual, dropout: float) -> torch.Tensor:
        output, bias = output_and_bias
        output = output if bias is None else output + bias
        output = output if norm is None else norm(output)
        return join((output if scale is None else output * scale, None), residual, dropout)

    return joined


def can_fuse(layer: Layer, dtype: torch.dtype) -> bool:
    """Whether `fused_layer` computes the same as the layer's own modules, given hidden states of this dtype."""
    config = layer.config
    return (
        not (config.sequence_parallel and parallel_state.get_tensor_model_parallel_world_size() > 1)
        and not (layer.training and (config.hidden_dropout or config.attention_dropout))
        and not getattr(layer.self_attention, "checkpoint_core_attention", False)
        and not torch.is_autocast_enabled(next(layer.parameters()).device.type)
        and all(_can_replace(module, dtype) for module in layer.children())
    )


def _can_replace(module: torch.nn.Module, dtype: torch.dtype) -> bool:
    """Whether a module and those in it compute what the fused layer expects: no subclasses, hooks or patches."""
    kind = vars(type(module)).get("class_without_adapters", type(module))
    if kind not in _FUSED_MODULES or _is_patched(module):
        return False
    if kind in (ColumnParallelLinear, RowParallelLinear, torch.nn.Linear):
        return module.weight.dtype == dtype
    if kind is MixtureOfExperts:  # all routed experts are alike
        if any(map(has_script_hook, module.children())):
            return False
        return all(_can_replace(mlp, dtype) for mlp in (module.experts.local_experts[0], module.shared_expert) if mlp)
    return all(
        _can_replace_adapters(child, dtype) if name == "adapter_layer" else _can_replace(child, dtype)
        for name, child in module.named_children()
    )


def _can_replace_adapters(adapters: torch.nn.ModuleDict, dtype: torch.dtype) -> bool:
    return all(
        name in LINEARS
        and not _is_patched(adapter)
        and not (adapter.training and adapter.dropout is not None)
        and _can_replace(adapter.linear_in, dtype)
        and _can_replace(adapter.linear_out, dtype)
        for name, adapter in adapters.items()
    )


def fuses_all_layers(model: torch.nn.Module) -> bool:
    """Whether every layer of megatron-core's `GPTModel` runs fused over packs."""
    dtype = next(model.parameters()).dtype
    is_mixed = getattr(model.config, "enable_autocast", False)
    return not is_mixed and all(type(layer) is Layer and can_fuse(layer, dtype) for layer in model.decoder.layers)


def _is_patched(module: torch.nn.Module) -> bool:
    return bool(
        "forward" in vars(module)
        or module._forward_hooks
        or module._forward_pre_hooks
        or module._backward_hooks
        or module._backward_pre_hooks
    )


_FUSED_MODULES = {
    SelfAttention, ScaledDotProductAttention, MLP, MixtureOfExperts, ColumnParallelLinear, RowParallelLinear, Norm,
    AllHeadsNorm, IdentityOp, IdentityFuncOp, AttentionLayer, RecurrentLayer, ShardedModule, PerLayerGateModule,
    torch.nn.Linear,
}  # fmt: skip


def get_block_spec(config: TransformerConfig) -> TransformerBlockSubmodules:
    """The spec of this pipeline stage's layers and of the final norm.

    Covers RMSNorm or LayerNorm, also of queries and keys and after a branch, grouped queries, attention within a
    window, RoPE or learned positions, recurrent layers, gated or plain MLPs and mixtures of experts.

    Raises:
        ValueError: for context parallelism, a mixture of experts that these modules do not support, `sublayers`
            that describe no layers, or pipeline stages that separate a layer from its `kv_source`.
    """
    if config.num_moe_experts is not None:
        check_experts(config)
    if config.context_parallel_size > 1:
        raise ValueError("model.context_parallel_size: must be 1 without Transformer Engine on a GPU")
    num_chunks = config.pipeline_model_parallel_size * (config.virtual_pipeline_model_parallel_size or 1)
    if (problem := pipeline_problem(vars(config), num_chunks)) is not None:
        raise ValueError(f"model.pipeline_model_parallel_size: {problem}; use fewer stages")
    kinds = _of_this_stage(config, "sublayers", "attention+mlp" if config.num_moe_experts is None else "attention+moe")
    layers = zip(kinds, _of_this_stage(config, "layer_overrides", None), strict=True)
    return TransformerBlockSubmodules(layer_specs=[_layer_spec(config, *each) for each in layers], layer_norm=Norm)


def _of_this_stage(config: TransformerConfig, key: str, default: object) -> list:
    """The entries of a setting that has one for each layer, or is None for the default in all."""
    num_layers, entries = get_num_layers_to_build(config), getattr(config, key, None)
    if entries is None:
        return [default] * num_layers
    if len(entries) != config.num_layers:
        raise ValueError(f"model.{key} has {len(entries)} entries, but model.num_layers is {config.num_layers}")
    first = TransformerLayer._get_layer_offset(SimpleNamespace(config=config))
    return entries[first : first + num_layers]


def _layer_spec(config: TransformerConfig, kind: str, overrides: dict | None) -> ModuleSpec:
    """`kind` is an entry of `GPTConfig.sublayers`. The modules of a sublayer that it lacks are identities."""
    if not re.fullmatch(r"(attention|recurrent)(\+(mlp|moe))?|mlp|moe", kind):
        raise ValueError(f"model.sublayers has {kind!r}; give attention or recurrent, mlp or moe, or one+other")
    has_plain_residuals = getattr(config, "norms", "before") == "before" and not getattr(config, "residual_scale", None)
    if "+" not in kind and not has_plain_residuals:
        raise ValueError(f"model.sublayers has {kind!r} alone, which needs model.norms=before and no residual_scale")
    mixers, submodules = kind.split("+"), TransformerLayerSubmodules()
    norm = IdentityOp if getattr(config, "norms", "before") == "after" else Norm
    if mixers[0] in ("attention", "recurrent"):
        submodules.input_layernorm, submodules.self_attn_bda = norm, get_bias_dropout_add
        submodules.self_attention = _attention_spec(config) if mixers[0] == "attention" else RecurrentLayer
    if mixers[-1] in ("mlp", "moe"):
        has_own_norms = mixers[-1] == "moe" and getattr(config, "expert_norms", False)
        submodules.pre_mlp_layernorm, submodules.mlp_bda = IdentityOp if has_own_norms else norm, get_bias_dropout_add
        linears = MLPSubmodules(linear_fc1=ColumnParallelLinear, linear_fc2=RowParallelLinear)
        submodules.mlp = ModuleSpec(module=MLP if mixers[-1] == "mlp" else MixtureOfExperts, submodules=linears)
    submodules.sharded_state_dict_keys_map = dict(FUSED_NORMS[:1] if "moe" in mixers else FUSED_NORMS)
    return ModuleSpec(module=Layer, params={"overrides": overrides}, submodules=submodules)


def _attention_spec(config: TransformerConfig) -> ModuleSpec:
    query_norm = key_norm = Norm if config.qk_layernorm else None
    if getattr(config, "norms_of_all_heads", False):
        query_norm, key_norm = (
            ModuleSpec(module=AllHeadsNorm, params={"num_heads": number})
            for number in ("num_attention_heads", "num_query_groups")
        )
    return ModuleSpec(
        module=AttentionLayer if any(getattr(config, key, None) for key in _OF_ATTENTION_LAYER) else SelfAttention,
        params={"attn_mask_type": AttnMaskType.causal},
        submodules=SelfAttentionSubmodules(
            linear_qkv=ColumnParallelLinear,
            core_attention=ScaledDotProductAttention,
            q_layernorm=query_norm,
            k_layernorm=key_norm,
            linear_proj=RowParallelLinear,
        ),
    )
