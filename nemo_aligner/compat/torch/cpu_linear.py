"""Float32 matrix products on a CPU through oneDNN.

torch uses MKL, which is half as fast on processors other than Intel's (AVX-512 EPYC, 32 rows, torch 2.13: 60-100
against 125-180 GFLOP/s; 240 rows, as in training: 55-110 against 190-240). The operator is the one that torch.compile
uses, and reads the weight without a copy. Removal: when `torch.nn.functional.linear` is as fast;
`python -m benchmarks.sampling.cpu_linear` measures both.

Legend: M rows, I inputs, O outputs.
"""

import functools

import torch
from torch.nn import functional as F

# oneDNN first reorders its second operand, which costs as much as the product if the first has few rows: then the two
# are swapped.
_FEW_ROWS = range(16, 65)
_CAPABILITIES = torch.cpu.get_capabilities() if hasattr(torch.cpu, "get_capabilities") else {}  # not in older torch
# On Intel's processors, MKL reads a large matrix at nearly the full bandwidth for so few rows, and oneDNN does not.
_MKL_ROWS = 2 if "Intel" in _CAPABILITIES.get("cpu_name", "") else 0
_LARGE_MATRIX = 2**18  # elements


def linear(x_MI: torch.Tensor, weight_OI: torch.Tensor, bias_O: torch.Tensor | None = None) -> torch.Tensor:
    """`torch.nn.functional.linear` without gradients, [M, O]."""
    if weight_OI.is_mkldnn:
        return onednn_linear(x_MI, weight_OI, bias_O)
    is_float32_on_cpu = x_MI.device.type == "cpu" and x_MI.dtype == torch.float32
    prefers_mkl = x_MI.size(0) <= _MKL_ROWS and weight_OI.numel() >= _LARGE_MATRIX
    if prefers_mkl or not (is_float32_on_cpu and x_MI.numel() > 0 and torch.backends.mkldnn.is_available()):
        return F.linear(x_MI, weight_OI, bias_O)
    if x_MI.size(0) in _FEW_ROWS:
        y_MO = onednn_linear(weight_OI, x_MI).t().contiguous()
        return y_MO if bias_O is None else y_MO.add_(bias_O)
    return onednn_linear(x_MI, weight_OI, bias_O)


def onednn_linear(x_MI: torch.Tensor, weight_OI: torch.Tensor, bias_O: torch.Tensor | None = None) -> torch.Tensor:
    return torch.ops.mkldnn._linear_pointwise(x_MI, weight_OI, bias_O, "none", [], "")


def can_reorder(weight_OI: torch.Tensor) -> bool:
    """Whether `reordered` supports it. On Arm, oneDNN multiplies through another library, with layouts of its own."""
    has_operator = torch.backends.mkldnn.is_available() and torch.backends.cpu.get_cpu_capability().startswith("AVX")
    return has_operator and weight_OI.is_cpu and weight_OI.dtype == torch.float32 and weight_OI.numel() > 0


def gains_from_reordering(num_rows: int) -> bool:
    """Whether `linear` is faster for so many rows with a `reordered` weight."""
    return num_rows > max(1, _MKL_ROWS)


def reordered(weight_OI: torch.Tensor) -> torch.Tensor:
    """A copy in oneDNN's blocked layout, which only `linear` can read."""
    return torch.ops.mkldnn._reorder_linear_weight(weight_OI.detach(), _FEW_ROWS.start)


def matmul(left_MI: torch.Tensor, right_IO: torch.Tensor) -> torch.Tensor:
    """`left_MI @ right_IO` without gradients, [M, O]."""
    return linear(left_MI, right_IO.t())


class _LinearWithGradients(torch.autograd.Function):
    """Differentiable `linear`, whose gradients use the same operator."""

    @staticmethod
    def forward(ctx, x_MI, weight_OI, bias_O):
        ctx.save_for_backward(x_MI, weight_OI)
        ctx.has_bias = bias_O is not None
        return linear(x_MI, weight_OI, bias_O)

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx, grad_MO):
        x_MI, weight_OI = ctx.saved_tensors
        return matmul(grad_MO, weight_OI), matmul(grad_MO.t(), x_MI), grad_MO.sum(0) if ctx.has_bias else None


def use_in_megatron() -> None:
    """Use oneDNN in megatron-core's linear layers where they compute in float32 without communication."""
    from megatron.core.tensor_parallel import layers

    megatron_linear = layers.linear_with_grad_accumulation_and_async_allreduce
    if megatron_linear.__module__ == __name__:
        return

    @functools.wraps(megatron_linear)
    def linear_with_gradients(input, weight, bias, gradient_accumulation_fusion, sequence_parallel, *args, **kwargs):
        is_more = gradient_accumulation_fusion or sequence_parallel or kwargs.get("allreduce_dgrad") or args
        if is_more or kwargs.get("grad_output_buffer") is not None or weight.dtype != torch.float32:
            return megatron_linear(
                input, weight, bias, gradient_accumulation_fusion, sequence_parallel, *args, **kwargs
            )
        # Reshaped outside the function, because autograd forbids in-place changes to a view that it returns.
        return _LinearWithGradients.apply(input.flatten(0, -2), weight, bias).unflatten(0, input.shape[:-1])

    linear_with_gradients.__module__ = __name__
    layers.linear_with_grad_accumulation_and_async_allreduce = linear_with_gradients
