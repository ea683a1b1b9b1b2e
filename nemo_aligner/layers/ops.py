"""The operations of a layer other than matrix products and attention, forward and backward.

The gradients of biases and norm parameters are column sums of matrices [T, C] that pass through here. The function that
processes such a matrix writes partial sums [Z, C] to the buffer provided by `ColumnSums`, which adds up all of a
layer's at once. The order of summation depends only on the GPU model.

Legend: T tokens, H hidden size, F width of the MLP, E = F, or 2 F if it is gated, Z partial sums, C columns.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from nemo_aligner.layers.activation import Activation, activate
from nemo_aligner.layers.dispatch import with_kernel
from nemo_aligner.layers.norm import NormWeights, normalize
from nemo_aligner.layers.weight_gradients import dummy_gradient

# From the gradient of an operation's result to those of its inputs; it can be called once.
Gradient = Callable[[torch.Tensor], Sequence[torch.Tensor]]


class ColumnSums:
    """The gradients of a layer's vectors (biases and norm parameters).

    `parts` has float32 [Z, C] for each, or None for a vector that is absent or not trained. All must be filled before
    `finish`.
    """

    def __init__(self, vectors: Sequence[torch.Tensor | None], grad_TH: torch.Tensor):
        """`grad_TH` has the device and dtype of the matrices to be summed."""
        self._vectors = [vector if vector is not None and vector.requires_grad else None for vector in vectors]
        self._widths = [0 if vector is None else vector.numel() for vector in self._vectors]
        # if dtypes differ, autograd rounds to each vector's
        trained = (vector.dtype for vector in self._vectors if vector is not None)
        self._dtype = functools.reduce(torch.promote_types, trained, grad_TH.dtype)
        self._parts_ZC = torch.empty(
            _num_parts(grad_TH.device),
            sum(self._widths),
            dtype=torch.promote_types(grad_TH.dtype, torch.float32),
            device=grad_TH.device,
        )
        self.parts = self._of_trained(self._parts_ZC.split(self._widths, dim=1))

    def finish(self, fuse: bool) -> list[torch.Tensor | None]:
        """The gradients to return from a backward pass; `fuse` as for `weight_gradient`."""
        trained = [vector for vector in self._vectors if vector is not None]
        # NeMo's half-precision optimizer has no gradient buffer for float32 parameters
        if not (fuse and all(hasattr(vector, "main_grad") for vector in trained)):
            return self._of_trained(self._parts_ZC.sum(0).to(self._dtype).split(self._widths))
        if trained:
            sums = self._of_trained(self._parts_ZC.sum(0).split(self._widths))
            torch._foreach_add_([vector.main_grad for vector in trained], [x for x in sums if x is not None])
        return [vector if vector is None else dummy_gradient(vector) for vector in self._vectors]

    def _of_trained(self, of_vectors: Sequence[torch.Tensor]) -> list[torch.Tensor | None]:
        return [None if vector is None else x for vector, x in zip(self._vectors, of_vectors, strict=True)]


@functools.cache
def _num_parts(device: torch.device) -> int:
    """One for each program that shares the tokens: as many of the norm's gradient kernel as a GPU has registers for.

    Calculated, not measured: registers of an H100 SM suffice for two programs of 256 threads with 116 registers each,
    for 2048 channels.
    """
    return 2 * torch.cuda.get_device_properties(device).multi_processor_count if device.type == "cuda" else 1


def put_column_sums_(part_ZC: torch.Tensor | None, x: torch.Tensor) -> None:
    """Sums over the rows of C columns that no kernel processes, in the first part."""
    if part_ZC is not None:
        part_ZC[0] = x.reshape(-1, part_ZC.size(1)).sum(0, dtype=part_ZC.dtype)
        part_ZC[1:] = 0


class Branch(NamedTuple):
    """The output of attention or MLP, [T, H], or its partial sums [Z, T, H] from a kernel; what it gets, in order."""

    output: torch.Tensor
    bias_H: torch.Tensor | None = None
    norm: NormWeights | None = None
    scale: float | None = None

    def with_bias(self, dtype: torch.dtype) -> torch.Tensor:
        output_TH = self.output.sum(0) if self.output.dim() == 3 else self.output
        return (output_TH if self.bias_H is None else output_TH + self.bias_H).to(dtype)


@with_kernel
def add_norm(
    hidden_TH: torch.Tensor, branch: Branch | None, norm: NormWeights | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """The residual stream with a branch added, and its norm, or itself without one; both [T, H]."""
    if branch is not None:
        delta_TH = _normed(branch.with_bias(hidden_TH.dtype), branch.norm)
        hidden_TH = hidden_TH + (delta_TH if branch.scale is None else delta_TH * branch.scale)
    return hidden_TH, _normed(hidden_TH, norm)


def _normed(x_TH: torch.Tensor, norm: NormWeights | None) -> torch.Tensor:
    return x_TH if norm is None else normalize(x_TH, norm.weight, norm.bias, norm)


@with_kernel
def norm_gradient(
    x_TH: torch.Tensor,
    norm: NormWeights,
    grad_TH: torch.Tensor,
    residual_grad_TH: torch.Tensor | None,
    of_scale_ZH: torch.Tensor | None,
    of_shift_ZH: torch.Tensor | None,
    of_residual_ZH: torch.Tensor | None = None,
    of_input_ZH: torch.Tensor | None = None,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Backward of `norm(x_TH)` and the residual connection around it.

    Args:
        grad_TH: the gradient of the norm's output. May be overwritten.
        residual_grad_TH: the gradient of `x_TH` from the residual connection, if there is one.
        of_scale_ZH, of_shift_ZH: outputs, column sums for the norm's parameters.
        of_residual_ZH: output, column sums of `residual_grad_TH`.
        of_input_ZH: output, column sums of the returned gradient.

    Returns:
        The recomputed output of the norm, and the gradient of `x_TH`.
    """
    normed_TH, gradient = with_gradient(functools.partial(normalize, norm=norm), x_TH, norm.weight, norm.bias)
    grad_x_TH, scale_grad_H, shift_grad_H = gradient(grad_TH)
    if residual_grad_TH is not None:
        grad_x_TH += residual_grad_TH
    put_column_sums_(of_scale_ZH, scale_grad_H)
    put_column_sums_(of_shift_ZH, shift_grad_H)
    put_column_sums_(of_residual_ZH, residual_grad_TH)
    put_column_sums_(of_input_ZH, grad_x_TH)
    return normed_TH, grad_x_TH


@with_kernel
def activated(inner_TE: torch.Tensor, activation: Activation) -> torch.Tensor:
    """`activate` where autograd is not needed, [T, F]."""
    return activate(inner_TE, activation)


@with_kernel
def activation_gradient(
    inner_TE: torch.Tensor, grad_TF: torch.Tensor, activation: Activation, of_inner_ZE: torch.Tensor | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """Backward of `activate(inner_TE, activation)`.

    Args:
        grad_TF: the gradient of its output. May be overwritten.
        of_inner_ZE: output, column sums of the gradient of `inner_TE`.

    Returns:
        The recomputed activated values [T, F], and the gradient of `inner_TE`.
    """
    activated_TF, gradient = with_gradient(functools.partial(activate, activation=activation), inner_TE)
    (grad_TE,) = gradient(grad_TF)
    put_column_sums_(of_inner_ZE, grad_TE)
    return activated_TF, grad_TE


def fused_activation(inner_TE: torch.Tensor, activation: Activation) -> torch.Tensor:
    """`activate` for autograd, with one kernel in each direction. Only its input is saved for the backward pass."""
    return _Activation.apply(inner_TE, activation) if len(inner_TE) else activate(inner_TE, activation)


class _Activation(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inner_TE: torch.Tensor, activation: Activation) -> torch.Tensor:
        ctx.save_for_backward(inner_TE := inner_TE.contiguous())
        ctx.activation = activation
        return activated(inner_TE, activation)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad_TF: torch.Tensor) -> tuple[torch.Tensor, None]:
        own_TF = grad_TF.clone(memory_format=torch.contiguous_format)  # the kernel overwrites it
        return activation_gradient(ctx.saved_tensors[0], own_TF, ctx.activation, None)[1], None


def with_gradient(function: Callable[..., torch.Tensor], *inputs: torch.Tensor | None) -> tuple[torch.Tensor, Gradient]:
    """`function(*inputs)`, and its backward pass by autograd, apart from any graph around it."""
    with torch.enable_grad():
        leaves = [x if x is None else x.detach().requires_grad_() for x in inputs]
        y = function(*leaves)

    def gradient(grad: torch.Tensor) -> list[torch.Tensor | None]:
        found = iter(torch.autograd.grad(y, [x for x in leaves if x is not None], grad))
        return [x if x is None else next(found) for x in leaves]

    return y.detach(), gradient
