"""References to the parameters of a live megatron-core `GPTModel`, whichever layer spec it was built from.

Nothing is copied: generation reads the tensors that training writes. Our own layer spec keeps a norm in its own module,
Transformer Engine's keeps its parameters in the linear layer after it; both are mapped to the same records.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from megatron.core.models.common.embeddings.language_model_embedding import LanguageModelEmbedding
from megatron.core.models.gpt import GPTModel
from megatron.core.transformer.attention import SelfAttention
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.mlp import MLP

from nemo_aligner.layers.activation import activation_of
from nemo_aligner.layers.adapters import LINEARS, lora_of
from nemo_aligner.layers.all_heads_norm import AllHeadsNorm
from nemo_aligner.layers.attention import Attention
from nemo_aligner.layers.attention_layer import AttentionLayer
from nemo_aligner.layers.config import attention_options, num_rotated_channels
from nemo_aligner.layers.hooks import hooked_modules
from nemo_aligner.layers.linear import Linear
from nemo_aligner.layers.mixture_layer import MixtureOfExperts, is_of_parallel_expert
from nemo_aligner.layers.mlp import DenseMLP
from nemo_aligner.layers.norm import NormWeights
from nemo_aligner.layers.per_layer_inputs import PerLayerEmbedding
from nemo_aligner.layers.records import tensors_of
from nemo_aligner.layers.recurrence import StateSpec
from nemo_aligner.layers.recurrent import Recurrent
from nemo_aligner.layers.recurrent_layer import RecurrentLayer, state_spec
from nemo_aligner.layers.sublayer import KVSpec, Mixer, Sublayer

_SCALES = ("embedding_scale", "logit_scale", "logit_softcap")
# The modules of a sublayer in a `TransformerLayer`: its norm, its mixer, its post-norm.
_SUBLAYERS = (
    ("input_layernorm", "self_attention", "post_attention_norm"),
    ("pre_mlp_layernorm", "mlp", "post_mlp_norm"),
)


@dataclass(frozen=True)
class Weights:
    """A GPT model, or this pipeline stage's part of it, or this tensor-parallel rank's shard of that.

    `embedding` and `positions` are the first stage's, `final_norm` and `output` the last stage's; None elsewhere.
    `rotary(n)` returns the angles of the first n positions for `num_rotated` channels, and if layers differ in them,
    all side by side; None without RoPE. No layer of the model, of any stage, attends to more than `window` earlier
    tokens; None for all. `state` is that of each recurrent layer, None if no stage has one. Scales and soft cap are
    those of `GPTConfig`. With per-layer embeddings, all stages have `per_layer_shape`, the numbers of layers and of
    channels, and the first has `per_layer_embedding`.
    """

    embedding: torch.Tensor | None
    positions: torch.Tensor | None
    rotary: torch.nn.Module | None
    sublayers: tuple[Sublayer, ...]
    final_norm: NormWeights | None
    output: torch.Tensor | None
    num_rotated: int
    window: int | None
    state: StateSpec | None
    dtype: torch.dtype
    device: torch.device
    embedding_scale: float | None = None
    logit_scale: float | None = None
    logit_softcap: float | None = None
    per_layer_shape: tuple[int, int] | None = None
    per_layer_embedding: PerLayerEmbedding | None = None

    def with_cache(self, kind: type) -> list[Mixer]:
        """The mixers whose cache specification is of this class."""
        return [each.mixer for each in self.sublayers if isinstance(each.mixer.cache, kind)]

    def cache_layers(self, kind: type) -> dict[KVSpec | StateSpec, slice]:
        """Their layers in the stage's cache of each specification."""
        mixers = self.with_cache(kind)
        first = {mixer.cache: mixer.cache_index for mixer in reversed(mixers)}
        return {mixer.cache: slice(first[mixer.cache], mixer.cache_index + 1) for mixer in mixers}

    def for_prefill(self) -> "Weights":
        """Nothing reads the last stage's output of a prefill, so it ends with the last sublayer that fills a cache."""
        if self.output is None:
            return self
        ends = (number + 1 for number, each in enumerate(self.sublayers) if each.mixer.cache is not None)
        return replace(self, sublayers=self.sublayers[: max(ends, default=0)])

    def pointers(self) -> tuple[int, ...]:
        """Addresses of all parameters: a captured graph may be replayed only while these do not change."""
        return tuple(tensor.data_ptr() for tensor in tensors_of(self))


def find_weights_of_chunks(chunks: Sequence[GPTModel]) -> list[Weights]:
    """The current parameters of a stage's models, for which `unsupported_by_engine` must return None."""
    num_cached: Counter[KVSpec | StateSpec] = Counter()
    provided: dict[str | None, int] = {}

    def numbered(sublayer: Sublayer) -> Sublayer:
        mixer = sublayer.mixer
        if mixer.cache is not None:
            index = provided[getattr(mixer, "provides", None)] = num_cached[mixer.cache]
            num_cached[mixer.cache] += 1
        elif isinstance(mixer, Attention):
            index = provided[mixer.reads]
        else:
            return sublayer
        return replace(sublayer, mixer=replace(mixer, cache_index=index))

    return [replace(each, sublayers=tuple(map(numbered, each.sublayers))) for each in map(_find_weights, chunks)]


def _find_weights(model: GPTModel) -> Weights:
    config, matrix = model.config, next(x for x in model.decoder.parameters() if x.dim() == 2)
    has_learned_positions = model.pre_process and model.position_embedding_type == "learned_absolute"
    per_layer_size = getattr(config, "per_layer_embedding_size", None)
    return Weights(
        embedding=model.embedding.word_embeddings.weight if model.pre_process else None,
        positions=model.embedding.position_embeddings.weight if has_learned_positions else None,
        rotary=model.rotary_pos_emb if model.position_embedding_type == "rope" else None,
        sublayers=tuple(sublayer for layer in model.decoder.layers for sublayer in sublayers_of(layer)),
        final_norm=_norm(model.decoder.final_layernorm, config) if model.post_process else None,
        output=_output(model) if model.post_process else None,
        num_rotated=num_rotated_channels(config),
        window=_window(config),
        state=state_spec(config),
        dtype=matrix.dtype,
        device=matrix.device,
        **{key: getattr(config, key, None) for key in _SCALES},
        per_layer_shape=per_layer_size and (config.num_layers, per_layer_size),
        per_layer_embedding=model.embedding.per_layer.weights() if per_layer_size and model.pre_process else None,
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
        for module in (layer.self_attention, layer.mlp):
            if not isinstance(module, (IdentityOp, *_MIXERS)):
                return f"the layer {type(layer).__name__} with {type(module).__name__}"
            unknown = sorted(set(getattr(module, "adapter_layer", ())) - set(LINEARS))
            if unknown:
                return f"the adapter {unknown[0]}"
    if hooked := hooked_modules(model):
        return f"a hook on {hooked[0]}"
    known = {id(tensor) for tensor in tensors_of(_find_weights(model))}
    # with expert parallelism, generation reads the gathered copies of experts
    unknown = [name for name, x in model.named_parameters() if id(x) not in known and not is_of_parallel_expert(x)]
    return f"the parameter {unknown[0]}" if unknown else None


def _output(model: GPTModel) -> torch.Tensor:
    if model.share_embeddings_and_output_weights:
        return model.shared_embedding_or_output_weight()
    return model.output_layer.weight


def sublayers_of(layer: torch.nn.Module) -> tuple[Sublayer, ...]:
    """The sublayers of megatron-core's `TransformerLayer`."""
    config, sublayers = layer.config, []
    for norm_name, mixer_name, post_norm_name in _SUBLAYERS:
        module = getattr(layer, mixer_name)
        if isinstance(module, IdentityOp):
            continue
        mixer = next(read(module, layer) for kind, read in _MIXERS.items() if isinstance(module, kind))
        first_linear = getattr(module, "linear_qkv" if mixer_name == "self_attention" else "linear_fc1", None)
        norm = _norm(getattr(layer, norm_name), config, first_linear)
        post_norm = _norm(getattr(layer, post_norm_name, None), config)
        sublayers.append(Sublayer(norm, mixer, post_norm, getattr(config, "residual_scale", None)))
    if (gate := getattr(layer, "per_layer_gate", None)) is not None:
        sublayers.append(Sublayer(None, gate.weights(), gate.norm.weights()))
    if (scalar := getattr(layer, "layer_scalar", None)) is not None:
        sublayers[-1] = replace(sublayers[-1], stream_scale=scalar)
    return tuple(sublayers)


def _attention(module: SelfAttention, layer: torch.nn.Module) -> Attention:
    config = module.config  # with the layer's overrides
    num_queries = config.num_attention_heads // config.num_query_groups
    return Attention(
        attention=attention_options(
            layer.config, layer.layer_number - 1, getattr(module.core_attention, "sinks", None)
        ),
        heads=(module.num_query_groups_per_partition, num_queries + 2, config.kv_channels),
        query_norm=_norm(module.q_layernorm, config),
        key_norm=_norm(module.k_layernorm, config),
        qkv=_linear(module, "linear_qkv"),
        proj=_linear(module, "linear_proj"),
        has_gate=getattr(config, "attention_gate", False),
        num_kv=module.num_kv if isinstance(module, AttentionLayer) else 2,
        value_eps=config.layernorm_epsilon if getattr(config, "value_norm", False) else None,
        reads=getattr(layer, "reads_kv", None),
        provides=getattr(layer, "provides", None),
    )


def _recurrent(module: RecurrentLayer, layer: torch.nn.Module) -> Recurrent:
    return Recurrent(_linear(module, "linear_qkv"), module.recurrence(), _linear(module, "linear_proj"))


def _mlp(module: MLP, layer: torch.nn.Module) -> DenseMLP:
    return DenseMLP(_linear(module, "linear_fc1"), _linear(module, "linear_fc2"), activation_of(layer.config))


# Class of a module -> the function that reads its mixer from the module and its layer.
_MIXERS = {
    SelfAttention: _attention,
    RecurrentLayer: _recurrent,
    MLP: _mlp,
    MixtureOfExperts: lambda module, layer: module.mixer(),
}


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
    return Linear(
        linear.weight, _unless_empty(linear.bias), lora_of(parent, name), name in ("linear_proj", "linear_fc2")
    )


def _unless_empty(bias: torch.Tensor | None) -> torch.Tensor | None:
    """Transformer Engine gives a layer without a bias an empty one."""
    return None if bias is None or bias.numel() == 0 else bias
