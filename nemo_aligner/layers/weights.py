"""References to the parameters of a live megatron-core `GPTModel`, whichever layer spec it was built from.

Nothing is copied: generation reads the tensors that training writes. Our own layer spec keeps a norm in its own module,
Transformer Engine's keeps its parameters in the linear layer after it; both are mapped to the same records.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from megatron.core.models.common.embeddings.language_model_embedding import LanguageModelEmbedding
from megatron.core.models.gpt import GPTModel
from megatron.core.transformer.attention import SelfAttention
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.mlp import MLP

from nemo_aligner.layers.activation import Activation, activation_of
from nemo_aligner.layers.adapters import LINEARS, adapter_of
from nemo_aligner.layers.all_heads_norm import AllHeadsNorm
from nemo_aligner.layers.config import AttentionOptions, attention_options, num_rotated_channels
from nemo_aligner.layers.experts import Experts
from nemo_aligner.layers.mixture_layer import MixtureOfExperts, is_of_parallel_expert

_SCALES = ("embedding_scale", "logit_scale", "logit_softcap")


@dataclass(frozen=True)
class NormWeights:
    """LayerNorm, or RMSNorm where `is_rms`; with `zero_centered` the weight is the scale minus one."""

    weight: torch.Tensor
    bias: torch.Tensor | None
    eps: float
    is_rms: bool
    zero_centered: bool


@dataclass(frozen=True)
class Linear:
    """This rank's shard of a linear layer, and the adapter, if any, that adds to its output."""

    weight: torch.Tensor
    bias: torch.Tensor | None
    adapter: torch.nn.Module | None = None


@dataclass(frozen=True)
class Layer:
    """Norms that a model does not have are None.

    `query_norm` and `key_norm` are of single heads, or of all of them together. `joining_norms` are those of the
    outputs of attention and MLP, before they join the residual stream. The MLP is `fc1` and `fc2`, or `experts`.
    `heads` is the shape of a token's QKV projection: groups; queries, key and value of each; channels.
    """

    attention: AttentionOptions
    heads: tuple[int, int, int]
    activation: Activation
    residual_scale: float | None
    attention_norm: NormWeights | None
    qkv: Linear
    query_norm: NormWeights | AllHeadsNorm | None
    key_norm: NormWeights | AllHeadsNorm | None
    proj: Linear
    mlp_norm: NormWeights | None
    fc1: Linear | None
    fc2: Linear | None
    experts: Experts | None
    joining_norms: tuple[NormWeights | None, NormWeights | None]

    @property
    def linears(self) -> tuple[Linear | None, ...]:
        return self.qkv, self.proj, self.fc1, self.fc2

    @property
    def matrices(self) -> list[torch.Tensor]:
        return [*(linear.weight for linear in self.linears if linear), *(self.experts.matrices if self.experts else ())]

    @property
    def vectors(self) -> list[torch.Tensor | None]:
        """The biases of four linear layers, then scale and shift of six norms; None for those that it does not have."""
        norms = self.attention_norm, self.mlp_norm, self.query_norm, self.key_norm, *self.joining_norms
        biases = [linear and linear.bias for linear in self.linears]
        return biases + [getattr(norm, name, None) for norm in norms for name in ("weight", "bias")]

    @property
    def adapters(self) -> list[torch.nn.Module]:
        of_experts = (*self.experts.fc1.adapters, *self.experts.fc2.adapters) if self.experts else ()
        return [*(linear.adapter for linear in self.linears if linear and linear.adapter), *of_experts]


@dataclass(frozen=True)
class Weights:
    """A GPT model, or this pipeline stage's part of it, or this tensor-parallel rank's shard of that.

    `embedding` and `positions` are the first stage's, `final_norm` and `output` the last stage's; None elsewhere.
    `first_layer` is the place of its first layer among those of all chunks of this stage. `rotary(n)` returns the
    angles of the first n positions for `num_rotated` channels, and if layers differ in them, all side by side; None
    without RoPE. No layer of the model, of any stage, attends to more than `window` earlier tokens; None for all.
    Scales and soft cap are those of `GPTConfig`.
    """

    embedding: torch.Tensor | None
    positions: torch.Tensor | None
    rotary: torch.nn.Module | None
    layers: tuple[Layer, ...]
    final_norm: NormWeights | None
    output: torch.Tensor | None
    num_rotated: int
    window: int | None
    embedding_scale: float | None = None
    logit_scale: float | None = None
    logit_softcap: float | None = None
    first_layer: int = 0

    @property
    def dtype(self) -> torch.dtype:
        return self.layers[0].qkv.weight.dtype

    @property
    def device(self) -> torch.device:
        return self.layers[0].qkv.weight.device

    def pointers(self) -> tuple[int, ...]:
        """Addresses of all parameters: a captured graph may be replayed only while these do not change."""
        return tuple(tensor.data_ptr() for tensor in self._tensors())

    def _tensors(self) -> list[torch.Tensor]:
        tensors = [self.embedding, self.positions, self.output]
        tensors += [self.final_norm.weight, self.final_norm.bias] if self.final_norm else []
        for layer in self.layers:
            tensors += layer.matrices + layer.vectors + [x for adapter in layer.adapters for x in adapter.parameters()]
        return [tensor for tensor in tensors if tensor is not None]


def find_weights_of_chunks(chunks: Sequence[GPTModel]) -> list[Weights]:
    """The current parameters of a stage's models, for which `unsupported_by_engine` must return None."""
    found, first_layer = [], 0
    for model in chunks:
        found.append(find_weights(model, first_layer))
        first_layer += len(model.decoder.layers)
    return found


def find_weights(model: GPTModel, first_layer: int = 0) -> Weights:
    config = model.config
    has_learned_positions = model.pre_process and model.position_embedding_type == "learned_absolute"
    return Weights(
        embedding=model.embedding.word_embeddings.weight if model.pre_process else None,
        positions=model.embedding.position_embeddings.weight if has_learned_positions else None,
        rotary=model.rotary_pos_emb if model.position_embedding_type == "rope" else None,
        layers=tuple(map(weights_of_layer, model.decoder.layers)),
        final_norm=_norm(model.decoder.final_layernorm, config) if model.post_process else None,
        output=_output(model) if model.post_process else None,
        num_rotated=num_rotated_channels(config),
        window=_window(config),
        **{key: getattr(config, key, None) for key in _SCALES},
        first_layer=first_layer,
    )


def _window(config) -> int | None:
    windows = [attention_options(config, layer).window for layer in range(config.num_layers)]
    return None if None in windows else max(windows)


def unsupported_by_engine(model: torch.nn.Module) -> str | None:
    """What in `model` the engine does not support, in a few words; None if it supports all of it."""
    if not isinstance(model, GPTModel):
        return "a model that is not megatron-core's GPTModel"
    config = model.config
    for key in ("rotary_interleaved", "fp32_residual_connection", "apply_residual_connection_post_layernorm"):
        if getattr(config, key):
            return f"the setting {key}"
    if getattr(config, "enable_autocast", False):
        return "mixed precision without model.megatron_amp_O2"
    if getattr(config, "fp8", None):
        return "fp8"
    if model.position_embedding_type not in ("rope", "learned_absolute", "none"):
        return f"position_embedding_type {model.position_embedding_type}"
    if model.pre_process and model.embedding.forward.__func__ is not LanguageModelEmbedding.forward:
        return f"the embedding {type(model.embedding).__name__}"
    for layer in model.decoder.layers:
        if not (isinstance(layer.self_attention, SelfAttention) and isinstance(layer.mlp, MLP | MixtureOfExperts)):
            return f"the layer {type(layer).__name__} with {type(layer.mlp).__name__}"
        for module in (layer.self_attention, layer.mlp):
            unknown = sorted(set(getattr(module, "adapter_layer", ())) - set(LINEARS))
            if unknown:
                return f"the adapter {unknown[0]}"
    known = {id(tensor) for tensor in find_weights(model)._tensors()}
    # with expert parallelism, generation reads the gathered copies of experts
    unknown = [name for name, x in model.named_parameters() if id(x) not in known and not is_of_parallel_expert(x)]
    return f"the parameter {unknown[0]}" if unknown else None


def _output(model: GPTModel) -> torch.Tensor:
    if model.share_embeddings_and_output_weights:
        return model.shared_embedding_or_output_weight()
    return model.output_layer.weight


def weights_of_layer(layer: torch.nn.Module) -> Layer:
    """Of megatron-core's `TransformerLayer`."""
    config, attention, mlp = layer.config, layer.self_attention, layer.mlp
    num_queries = config.num_attention_heads // config.num_query_groups
    is_dense = isinstance(mlp, MLP)
    joining_norms = (getattr(layer, name, None) for name in ("post_attention_norm", "post_mlp_norm"))
    return Layer(
        attention=attention_options(config, layer.layer_number - 1),
        heads=(attention.num_query_groups_per_partition, num_queries + 2, config.kv_channels),
        activation=activation_of(config),
        residual_scale=getattr(config, "residual_scale", None),
        attention_norm=_norm(layer.input_layernorm, config, attention.linear_qkv),
        qkv=_linear(attention, "linear_qkv"),
        query_norm=_norm(attention.q_layernorm, config),
        key_norm=_norm(attention.k_layernorm, config),
        proj=_linear(attention, "linear_proj"),
        mlp_norm=_norm(layer.pre_mlp_layernorm, config, mlp.linear_fc1 if is_dense else None),
        fc1=_linear(mlp, "linear_fc1") if is_dense else None,
        fc2=_linear(mlp, "linear_fc2") if is_dense else None,
        experts=None if is_dense else mlp.weights(),
        joining_norms=tuple(_norm(norm, config) for norm in joining_norms),
    )


def _norm(
    norm: torch.nn.Module | None, config, linear: torch.nn.Module | None = None
) -> NormWeights | AllHeadsNorm | None:
    """`linear` is the layer after the norm, into which Transformer Engine may have fused it."""
    holder, prefix = (linear, "layer_norm_") if hasattr(linear, "layer_norm_weight") else (norm, "")
    if holder is norm and (norm is None or isinstance(norm, IdentityOp | AllHeadsNorm)):
        return None if isinstance(norm, IdentityOp) else norm
    return NormWeights(
        weight=getattr(holder, f"{prefix}weight"),
        bias=_unless_empty(getattr(holder, f"{prefix}bias", None)),
        eps=config.layernorm_epsilon,
        is_rms=config.normalization == "RMSNorm",
        zero_centered=config.layernorm_zero_centered_gamma,
    )


def _linear(parent: torch.nn.Module, name: str) -> Linear:
    linear = getattr(parent, name)
    return Linear(linear.weight, _unless_empty(linear.bias), adapter_of(parent, name))


def _unless_empty(bias: torch.Tensor | None) -> torch.Tensor | None:
    """Transformer Engine gives a layer without a bias an empty one."""
    return None if bias is None or bias.numel() == 0 else bias
