"""Tensor-parallel linear layers with optional LoRA, forward and backward, without autograd and without dropout.

An adapter costs two thin matmuls in the forward pass, of which the second accumulates into the layer's output.

Legend: T tokens, I inputs and O outputs on this rank, R LoRA rank.
"""

from dataclasses import dataclass

import torch
from megatron.core import parallel_state
from megatron.core.tensor_parallel import gather_from_tensor_model_parallel_region as all_gather
from megatron.core.tensor_parallel import reduce_from_tensor_model_parallel_region as all_reduce

from nemo_aligner.compat.torch.cpu_linear import linear, matmul
from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.adapters import Lora
from nemo_aligner.layers.gradients import Gradients
from nemo_aligner.layers.ops import activated
from nemo_aligner.layers.products import product, product_in_parts


@dataclass(frozen=True)
class Linear:
    """This rank's shard of a linear layer: a part of its inputs if it `is_row_parallel`, else of its outputs."""

    weight: torch.Tensor
    bias: torch.Tensor | None
    lora: Lora | None = None
    is_row_parallel: bool = False

    def forward(
        self, x_TI: torch.Tensor, activation: Activation | None = None
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Return the layer's output, and the output [T, R] of LoRA's first matrix, which the backward pass needs.

        The second value is None without LoRA. A column-parallel layer adds its bias and applies `activation`. A
        row-parallel layer leaves its bias to the caller, and may return partial sums [Z, T, O] for `add_norm`.
        """
        lora = self.lora
        if lora is None and not self.is_row_parallel:
            return product(x_TI, self.weight, self.bias, activation), None
        if lora is None:
            is_alone = parallel_state.get_tensor_model_parallel_world_size() == 1
            return product_in_parts(x_TI, self.weight) if is_alone else all_reduce(linear(x_TI, self.weight)), None
        if self.is_row_parallel:
            y_TO, low_TR = linear(x_TI, self.weight), all_reduce(linear(x_TI, lora.a))
            own_columns(y_TO).addmm_(low_TR, lora.b.t(), alpha=lora.scale)
            return all_reduce(y_TO), low_TR
        y_TO, low_TR = product(x_TI, self.weight, self.bias, None), all_gather(linear(x_TI, lora.a))
        y_TO.addmm_(low_TR, lora.b.t(), alpha=lora.scale)
        return y_TO if activation is None else activated(y_TO, activation), low_TR


class LinearBackward:
    """The backward pass of `Linear.forward` without bias and activation.

    It has two steps, because the layer's input is recomputed by kernels that need the input's gradient.
    """

    def __init__(self, layer: Linear, low_TR: torch.Tensor | None, grad_TO: torch.Tensor, gradients: Gradients):
        self._layer, self._grad_TO, self._gradients = layer, grad_TO, gradients
        if layer.lora is not None and low_TR is not None:
            of_b_TO = own_columns(grad_TO) if layer.is_row_parallel else grad_TO
            gradients.add_matrix(layer.lora.b, of_b_TO, low_TR * layer.lora.scale)
            of_low_TR = all_reduce(matmul(of_b_TO, layer.lora.b).mul_(layer.lora.scale))
            self._of_a_TR: torch.Tensor = of_low_TR if layer.is_row_parallel else own_columns(of_low_TR)

    def input_gradient(self) -> torch.Tensor:
        layer = self._layer
        grad_TI = matmul(self._grad_TO, layer.weight)
        if layer.lora is not None:
            grad_TI.addmm_(self._of_a_TR, layer.lora.a)
        return grad_TI if layer.is_row_parallel else all_reduce(grad_TI)

    def add_weight_gradients(self, x_TI: torch.Tensor) -> None:
        self._gradients.add_matrix(self._layer.weight, self._grad_TO, x_TI)
        if self._layer.lora is not None:
            self._gradients.add_matrix(self._layer.lora.a, self._of_a_TR, x_TI)


def own_columns(x: torch.Tensor) -> torch.Tensor:
    """Return a view of this tensor-parallel rank's share of the last dimension."""
    num_ranks = parallel_state.get_tensor_model_parallel_world_size()
    return x if num_ranks == 1 else x.chunk(num_ranks, dim=-1)[parallel_state.get_tensor_model_parallel_rank()]
