"""A model is a list of residual sublayers: `hidden + scale * post_norm(mixer(norm(hidden)))`.

A mixer is a weight record (`records.py`) with a forward pass and a cache specification. The same forward pass serves
training, prefill and decode. These differ in how a token reaches earlier tokens, which their `Context` provides.

Legend: T tokens, H hidden size, G key/value groups, X heads of a group (its queries, its key, its value), D channels
per head.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

import torch

from nemo_aligner.layers.gradients import Gradients, with_autograd
from nemo_aligner.layers.heads import Heads
from nemo_aligner.layers.norm import NormWeights
from nemo_aligner.layers.recurrence import Recurrence, StateSpec


class KVSpec(NamedTuple):
    """The shape [G, D] of the key and of the value that a mixer keeps for each token in the paged KV cache."""

    num_groups: int
    head_dim: int

    @classmethod
    def of(cls, layer: Heads) -> "KVSpec":
        return cls(layer.heads[0], layer.heads[2])


class InputGradient(NamedTuple):
    """The gradient [T, H] of a mixer's input, and the rest of its backward pass, which needs the recomputed input."""

    grad_TH: torch.Tensor
    finish: Callable[[torch.Tensor], None] | None = None


# Takes the gradient [T, H] of a mixer's output, which it must not overwrite. It can be called once.
Backward = Callable[[torch.Tensor, Gradients], InputGradient]
# From the gradient of attention's output [T, N * D] to that of the QKV projection [T, G, X, D], whose column sums go
# to the last argument.
AttentionBackward = Callable[[torch.Tensor, Gradients, torch.Tensor | None], torch.Tensor]


class Context(Protocol):
    """The sequences that the tokens of a forward pass belong to."""

    trains: bool

    def attend(
        self, qkv_TGXD: torch.Tensor, layer: Heads, cache_index: int
    ) -> tuple[torch.Tensor, AttentionBackward | None]:
        """Return causal attention's output [T, N * D] for a QKV projection, and in training also its backward pass.

        `qkv_TGXD` may be overwritten.
        """

    def recur(self, projected: torch.Tensor, recurrence: Recurrence, cache_index: int) -> torch.Tensor:
        """Return the recurrence's output for its input projection. In training, the result is differentiable."""


class Mixer:
    """The main computation of a residual sublayer, such as attention or an MLP, with its weights.

    Subclasses implement `compute`, which autograd differentiates, or `forward` with a backward pass of their own.

    A mixer may depend on a tensor that is carried along the layers, such as an earlier layer's keys and values. It then
    has the tensor's name in its field `reads`; `with_carried` puts the tensor into its field `carried`, where it gets a
    gradient like a parameter.
    """

    @property
    def cache(self) -> KVSpec | StateSpec | None:
        """The sizes of the KV cache or recurrent state that the mixer keeps during generation, if any."""
        return None

    @property
    def output_bias(self) -> torch.Tensor | None:
        """A bias [H] that `forward` leaves out, as the next norm's kernel adds it and computes its gradient."""
        return None

    @property
    def vectors(self) -> list[torch.Tensor | None]:
        """The parameters, other than `output_bias`, whose gradients the backward pass writes to `Gradients.sums`."""
        return []

    def compute(self, x_TH: torch.Tensor, context: Context) -> torch.Tensor:
        raise NotImplementedError

    def forward(self, x_TH: torch.Tensor, context: Context) -> tuple[torch.Tensor, Backward | None]:
        """Return the output [T, H] or its partial sums [Z, T, H], and the backward pass, which is None in inference."""
        if not context.trains:
            return self.compute(x_TH, context), None
        output_TH, backward = with_autograd(lambda x, mixer: mixer.compute(x, context), x_TH, self)
        return output_TH, lambda grad_TH, gradients: InputGradient(backward(grad_TH, gradients))


@dataclass(frozen=True)
class Sublayer:
    """A residual sublayer, which computes `hidden + scale * post_norm(mixer(norm(hidden)))`.

    Norms and scales are None where a model has none. `stream_scale` [1] multiplies the stream after the sum.
    """

    norm: NormWeights | None
    mixer: Mixer
    post_norm: NormWeights | None = None
    scale: float | None = None
    stream_scale: torch.Tensor | None = None


def with_carried(sublayers: tuple[Sublayer, ...], carried: Mapping[str, torch.Tensor]) -> tuple[Sublayer, ...]:
    """Return the sublayers with each mixer given the tensor that it needs from earlier in the model.

    Such a tensor is a per-layer embedding, or an earlier layer's keys and values. The mixer's field `reads` is the
    tensor's key in `carried`, and a copy of the mixer gets the tensor in its field `carried`.
    """

    def bound(sublayer: Sublayer) -> Sublayer:
        mixer: Any = sublayer.mixer
        tensor = carried.get(getattr(mixer, "reads", ""))
        return sublayer if tensor is None else replace(sublayer, mixer=replace(mixer, carried=tensor))

    return tuple(map(bound, sublayers)) if carried else sublayers
