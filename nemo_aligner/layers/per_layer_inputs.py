"""Per-layer embeddings, as in Gemma 4 E2B: each layer ends with a sublayer that gates an input of its own.

The first pipeline stage computes the inputs of all layers from the tokens. They travel to later stages as further
columns of the hidden states. Only the embedding tables are split over tensor-parallel ranks; the matrices are small.

Legend: M tokens, S positions, B rows, H hidden size, L layers, P channels of a layer's input, V vocabulary.
"""

from dataclasses import dataclass

import torch
from megatron.core.tensor_parallel import VocabParallelEmbedding, scatter_to_sequence_parallel_region
from megatron.core.transformer.module import MegatronModule
from torch.nn import functional as F

from nemo_aligner.layers.activation import Activation, activation_of
from nemo_aligner.layers.config import GPTConfig
from nemo_aligner.layers.embedding import scaled
from nemo_aligner.layers.norm import Norm, NormWeights, normalize
from nemo_aligner.layers.sharded_module import ShardedModule, wait_for_parameters
from nemo_aligner.layers.sublayer import Context, Mixer


@dataclass(frozen=True)
class PerLayerEmbedding:
    """The weights that compute all layers' inputs from the tokens.

    They are this rank's rows [V, P] of each layer's embedding table, and the projection [L * P, H] of the word
    embeddings with its norm.
    """

    tables: tuple[torch.Tensor, ...]
    projection: torch.Tensor
    norm: NormWeights

    def appended(self, embedded_MH: torch.Tensor, rows_MLP: torch.Tensor) -> torch.Tensor:
        """Compute every layer's per-layer input, and return the word embeddings with these appended, [..., H + L * P].

        `rows_MLP` has the tokens' rows from each layer's embedding table.
        """
        projected_MLP = (F.linear(embedded_MH, self.projection) * embedded_MH.size(-1) ** -0.5).view_as(rows_MLP)
        normed_MLP = normalize(projected_MLP, self.norm.weight, self.norm.bias, self.norm)
        inputs_MLP = (normed_MLP + scaled(rows_MLP, rows_MLP.size(-1) ** 0.5)) * 0.5**0.5
        return torch.cat([embedded_MH, inputs_MLP.flatten(-2)], dim=-1)


@dataclass(frozen=True, kw_only=True)
class PerLayerGate(Mixer):
    """A mixer that gates a layer's own input: `projection @ (activation(gate @ x) * carried)`.

    `projection` is [H, P], `gate` is [P, H], and `carried` is the layer's input [M, P].
    """

    gate: torch.Tensor
    projection: torch.Tensor
    activation: Activation
    reads: str
    carried: torch.Tensor | None = None

    def compute(self, x_TH: torch.Tensor, context: Context | None = None) -> torch.Tensor:
        return F.linear(self.activation.function(F.linear(x_TH, self.gate)) * self.carried, self.projection)


class PerLayerEmbeddingModule(MegatronModule):
    """Owns the parameters of a `PerLayerEmbedding`.

    Each layer has a table of its own. One table for all would have over 2^31 entries, and optimizers that stream or
    offload their state need room for the largest parameter.
    """

    def __init__(self, config: GPTConfig, vocab_size: int, size: int):
        super().__init__(config)
        self.tables = MegatronModule(config)
        for layer in range(config.num_layers):
            table = VocabParallelEmbedding(vocab_size, size, init_method=config.init_method, config=config)
            self.tables.add_module(str(layer), table)
        self.projection = _replicated_linear(config, config.hidden_size, config.num_layers * size)
        self.norm = Norm(config, size, config.layernorm_epsilon)

    def weights(self) -> PerLayerEmbedding:
        tables = tuple(table.weight for table in self.tables.children())
        return PerLayerEmbedding(tables, self.projection.weight, self.norm.weights())

    def forward(self, embedded_SBH: torch.Tensor, tokens_BS: torch.Tensor) -> torch.Tensor:
        """Return the word embeddings with the tokens' per-layer embeddings of all layers appended, [S, B, H + L * P].

        With sequence parallelism, the result has only this rank's positions, like the word embeddings.
        """
        wait_for_parameters(self.projection, self.norm)
        rows_SBLP = torch.stack([table(tokens_BS).transpose(0, 1) for table in self.tables.children()], dim=2)
        if self.config.sequence_parallel:
            rows_SBLP = scatter_to_sequence_parallel_region(rows_SBLP)
        return self.weights().appended(embedded_SBH, rows_SBLP)


class PerLayerGateModule(ShardedModule):
    """Owns the parameters of a `PerLayerGate`, and the norm of its output."""

    def __init__(self, config: GPTConfig, layer: int, size: int):
        super().__init__(config)
        self.reads = input_key(layer)
        self.gate = _replicated_linear(config, config.hidden_size, size)
        self.projection = _replicated_linear(config, size, config.hidden_size)
        self.norm = Norm(config, config.hidden_size, config.layernorm_epsilon)

    def weights(self, input_SBP: torch.Tensor | None = None) -> PerLayerGate:
        return PerLayerGate(
            gate=self.gate.weight, projection=self.projection.weight, activation=activation_of(self.config),
            reads=self.reads, carried=input_SBP,
        )  # fmt: skip

    def forward(self, hidden_SBH: torch.Tensor, input_SBP: torch.Tensor) -> torch.Tensor:
        """Gate this layer's per-layer embedding `input_SBP` with the hidden states, then project and normalize it.

        Return the result [S, B, H], which the caller adds to the residual stream.
        """
        wait_for_parameters(self.gate, self.projection)
        return self.norm(self.weights(input_SBP).compute(hidden_SBH))


def _replicated_linear(config: GPTConfig, num_inputs: int, num_outputs: int) -> torch.nn.Linear:
    linear = torch.nn.Linear(num_inputs, num_outputs, bias=False, dtype=config.params_dtype)
    linear.weight.sequence_parallel = config.sequence_parallel  # see `Norm`
    return linear


def input_key(layer: int) -> str:
    """Return the key for a layer's per-layer embedding in the dict of tensors that is passed from layer to layer."""
    return f"input of layer {layer}"


def stream_width(config: GPTConfig) -> int:
    """Return the number of columns in the hidden states that one pipeline stage sends to the next."""
    return config.hidden_size + config.num_layers * (getattr(config, "per_layer_embedding_size", None) or 0)


def split_stream(
    stream: torch.Tensor, num_layers: int, size: int
) -> tuple[torch.Tensor, torch.Tensor, dict[str, torch.Tensor]]:
    """Split the tensor [..., H + L * P] that passes between pipeline stages into hidden states and per-layer inputs.

    Return the hidden states [..., H], all inputs [..., L * P], and each layer's input by its `input_key`.
    """
    hidden, inputs = stream.split([stream.size(-1) - num_layers * size, num_layers * size], dim=-1)
    return hidden.contiguous(), inputs, {input_key(layer): x for layer, x in enumerate(inputs.split(size, dim=-1))}
