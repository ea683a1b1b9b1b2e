"""`layers.ops` as Triton kernels: one launch each, every matrix is read and written once.

Each program accumulates its tokens' share of sums over tokens in float32, and stores it once.

Legend: T tokens, H hidden size, F width of the MLP, E = F, or 2 F if it is gated, Z partial sums, C columns.
"""

import torch
import triton
import triton.language as tl

from nemo_aligner.layers.activation import Activation
from nemo_aligner.layers.kernels.launch import early_launch, let_next_begin, wait_for_previous
from nemo_aligner.layers.norm import NormWeights
from nemo_aligner.layers.ops import Branch

# ---- norms


def add_norm(
    hidden_TH: torch.Tensor, branch: Branch | None, norm: NormWeights | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """All norms of a model are of one kind."""
    if branch is None and norm is None:
        return hidden_TH, hidden_TH
    (num_tokens, size), (delta, bias_H, joining_norm, scale) = hidden_TH.shape, branch or (None, None, None, None)
    summed_TH = hidden_TH if branch is None else torch.empty_like(hidden_TH)
    normed_TH = summed_TH if norm is None else torch.empty_like(hidden_TH)
    parameters = (getattr(each, name, None) for each in (joining_norm, norm) for name in ("weight", "bias"))
    _add_norm_kernel[(num_tokens,)](
        hidden_TH, delta, bias_H, *parameters, summed_TH, normed_TH, size, SCALE=1.0 if scale is None else scale,
        Z=0 if delta is None else delta.numel() // hidden_TH.numel(), **early_launch(hidden_TH.device),
        **_norm_options(norm or joining_norm, size, most_warps=8),
    )  # fmt: skip
    return summed_TH, normed_TH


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
    """The gradient of `x_TH` overwrites `grad_TH`."""
    num_tokens, size = x_TH.shape
    parts = of_scale_ZH, of_shift_ZH, of_residual_ZH, of_input_ZH
    num_programs, stride = programs_for_sums(num_tokens, *parts)
    normed_TH = torch.empty_like(x_TH)
    _norm_gradient_kernel[(num_programs,)](
        x_TH, grad_TH, residual_grad_TH, norm.weight, norm.bias, normed_TH, *parts, num_tokens, size, stride,
        STAGES=2, **_norm_options(norm, size, most_warps=16),
    )  # fmt: skip
    return normed_TH, grad_TH


def _norm_options(norm: NormWeights | None, size: int, most_warps: int) -> dict[str, object]:
    block = triton.next_power_of_2(size)
    kind = {"eps": norm and norm.eps, "IS_RMS": norm and norm.is_rms, "ZERO_CENTERED": norm and norm.zero_centered}
    return {**kind, "BLOCK": block, "num_warps": min(most_warps, max(1, block // 256))}


def programs_for_sums(num_tokens: int, *parts_ZC: torch.Tensor | None) -> tuple[int, int]:
    """Number of programs that share the tokens, and the stride between their partial sums."""
    for part_ZC in parts_ZC:
        if part_ZC is not None:
            return part_ZC.size(0), part_ZC.stride(0)
    return num_tokens, 0


@triton.jit
def _unit(x, inside, size, eps, IS_RMS: tl.constexpr):
    """A normalized row before scale and shift, and the factor it was multiplied by."""
    if not IS_RMS:
        x = tl.where(inside, x - tl.sum(x, axis=0) / size, 0.0)
    factor = tl.rsqrt(tl.sum(x * x, axis=0) / size + eps)
    return x * factor, factor


@triton.jit
def _scale_and_shift(weight, bias, column, inside, ZERO_CENTERED: tl.constexpr):
    scale = tl.load(weight + column, mask=inside, other=0.0).to(tl.float32)
    if ZERO_CENTERED:
        scale += 1.0
    shift = tl.zeros_like(scale)
    if bias is not None:
        shift += tl.load(bias + column, mask=inside, other=0.0).to(tl.float32)
    return scale, shift


@triton.jit
def _add_norm_kernel(
    hidden, delta, delta_bias, own_weight, own_bias, weight, bias, summed, normed, size, eps, SCALE: tl.constexpr,
    Z: tl.constexpr, IS_RMS: tl.constexpr, ZERO_CENTERED: tl.constexpr, BLOCK: tl.constexpr, EARLY: tl.constexpr,
):  # fmt: skip
    let_next_begin(EARLY)
    column = tl.arange(0, BLOCK)
    inside = column < size
    at = tl.program_id(0).to(tl.int64) * size + column
    row = tl.zeros([BLOCK], tl.float32)
    if weight is not None:
        scale, shift = _scale_and_shift(weight, bias, column, inside, ZERO_CENTERED)
    if own_weight is not None:
        own_scale, own_shift = _scale_and_shift(own_weight, own_bias, column, inside, ZERO_CENTERED)
    if delta_bias is not None:
        row += tl.load(delta_bias + column, mask=inside, other=0.0).to(tl.float32)
    wait_for_previous(EARLY)
    stream = tl.load(hidden + at, mask=inside, other=0.0)
    for part in tl.static_range(Z):
        of_part = delta + part * tl.num_programs(0).to(tl.int64) * size
        row += tl.load(of_part + at, mask=inside, other=0.0).to(tl.float32)
    if own_weight is not None:
        row = _unit(row.to(stream.dtype).to(tl.float32), inside, size, eps, IS_RMS)[0] * own_scale + own_shift
    row = (row * SCALE + stream.to(tl.float32)).to(stream.dtype)
    if Z > 0:
        tl.store(summed + at, row, mask=inside)
    if weight is not None:
        unit, _ = _unit(row.to(tl.float32), inside, size, eps, IS_RMS)
        tl.store(normed + at, (unit * scale + shift).to(normed.dtype.element_ty), mask=inside)


@triton.jit(do_not_specialize=["num_tokens"])
def _norm_gradient_kernel(
    x, grad, residual_grad, weight, bias, normed, of_scale, of_shift, of_residual, of_input, num_tokens, size, stride,
    eps, STAGES: tl.constexpr, IS_RMS: tl.constexpr, ZERO_CENTERED: tl.constexpr, BLOCK: tl.constexpr,
):  # fmt: skip
    column = tl.arange(0, BLOCK)
    inside = column < size
    scale, shift = _scale_and_shift(weight, bias, column, inside, ZERO_CENTERED)
    scale_sum, shift_sum = tl.zeros([BLOCK], tl.float32), tl.zeros([BLOCK], tl.float32)
    residual_sum, input_sum = tl.zeros([BLOCK], tl.float32), tl.zeros([BLOCK], tl.float32)

    for token in tl.range(tl.program_id(0), num_tokens, tl.num_programs(0), num_stages=STAGES):
        at = tl.cast(token, tl.int64) * size + column
        row = tl.load(x + at, mask=inside, other=0.0).to(tl.float32)
        of_output = tl.load(grad + at, mask=inside, other=0.0).to(tl.float32)
        beside = tl.zeros_like(row)
        if residual_grad is not None:
            beside += tl.load(residual_grad + at, mask=inside, other=0.0).to(tl.float32)
        unit, factor = _unit(row, inside, size, eps, IS_RMS)
        tl.store(normed + at, (unit * scale + shift).to(normed.dtype.element_ty), mask=inside)
        # a norm is invariant to scaling a row and, except RMSNorm, to shifting it: project out these directions
        of_unit = of_output * scale
        of_row = of_unit - unit * (tl.sum(of_unit * unit, axis=0) / size)
        if not IS_RMS:
            of_row -= tl.sum(of_unit, axis=0) / size
        of_row = tl.where(inside, of_row * factor + beside, 0.0)
        tl.store(grad + at, of_row.to(grad.dtype.element_ty), mask=inside)
        scale_sum += of_output * unit
        shift_sum += of_output
        residual_sum += beside
        input_sum += of_row

    at = tl.program_id(0) * stride + column
    if of_scale is not None:
        tl.store(of_scale + at, scale_sum, mask=inside)
    if of_shift is not None:
        tl.store(of_shift + at, shift_sum, mask=inside)
    if of_residual is not None:
        tl.store(of_residual + at, residual_sum, mask=inside)
    if of_input is not None:
        tl.store(of_input + at, input_sum, mask=inside)


# ---- the MLP's activation


def activated(inner_TE: torch.Tensor, activation: Activation) -> torch.Tensor:
    if activation.name is None:
        return NotImplemented
    num_tokens, size = len(inner_TE), inner_TE.size(1) // (1 + activation.is_gated)
    activated_TF = inner_TE.new_empty(num_tokens, size)
    _activation_kernel[(num_tokens, triton.cdiv(size, 2048))](
        inner_TE, activated_TF, size, activation.name, activation.is_gated, **early_launch(inner_TE.device)
    )
    return activated_TF


@triton.jit
def _activation_kernel(inner, activated, size, NAME: tl.constexpr, IS_GATED: tl.constexpr, EARLY: tl.constexpr):
    let_next_begin(EARLY)
    wait_for_previous(EARLY)
    row, column = tl.program_id(0).to(tl.int64), tl.program_id(1) * 2048 + tl.arange(0, 2048)
    at_gate, inside = inner + row * size * (2 if IS_GATED else 1) + column, column < size
    value, _ = value_and_slope(tl.load(at_gate, mask=inside, other=0.0).to(tl.float32), NAME)
    if IS_GATED:
        value *= tl.load(at_gate + size, mask=inside, other=0.0).to(tl.float32)
    tl.store(activated + row * size + column, value.to(activated.dtype.element_ty), mask=inside)


def activation_gradient(
    inner_TE: torch.Tensor, grad_TF: torch.Tensor, activation: Activation, of_inner_ZE: torch.Tensor | None
) -> tuple[torch.Tensor, torch.Tensor]:
    """`grad_TF` is overwritten by the gradient of `inner_TE`, or, if that is wider, by the activated values."""
    if activation.name is None:
        return NotImplemented
    num_tokens, size = grad_TF.shape
    num_programs, stride = programs_for_sums(num_tokens, of_inner_ZE)
    grad_TE, activated_TF = grad_TF, grad_TF
    if activation.is_gated:
        grad_TE = torch.empty_like(inner_TE)
    else:
        activated_TF = torch.empty_like(grad_TF)
    block = min(1024, triton.next_power_of_2(size))
    _activation_gradient_kernel[(num_programs, triton.cdiv(size, block))](
        inner_TE, grad_TF, activated_TF, grad_TE, of_inner_ZE, num_tokens, size, stride,
        NAME=activation.name, IS_GATED=activation.is_gated, BLOCK=block, num_warps=4,
    )  # fmt: skip
    return activated_TF, grad_TE


@triton.jit
def value_and_slope(x, NAME: tl.constexpr):
    """Activation and derivative. All are x times a factor; 0.5 (1 + tanh(a)) = sigmoid(2 a)."""
    if NAME == "gelu":
        share = 0.5 * (1.0 + tl.erf(x * 0.7071067811865476))
        slope = share + x * 0.3989422804014327 * tl.exp(-0.5 * x * x)
    elif NAME == "squared_relu":
        share = tl.maximum(x, 0.0)
        slope = 2.0 * share
    elif NAME == "silu":
        share = tl.sigmoid(x)
        slope = share + x * share * (1.0 - share)
    else:
        share = tl.sigmoid(1.5957691216057308 * x * (1.0 + 0.044715 * x * x))
        slope = share + x * share * (1.0 - share) * 1.5957691216057308 * (1.0 + 0.134145 * x * x)
    return x * share, slope


@triton.jit
def activated_outputs(
    gate, up, bias, o, size_out, TOKENS: tl.constexpr, ELEMENT: tl.constexpr, NAME: tl.constexpr, IS_GATED: tl.constexpr
):
    """A product's outputs `o` with their bias, float32; activated, if there is a NAME. TOKENS is their axis."""
    if bias is not None:
        gate += tl.load(bias + o, mask=o < size_out).to(tl.float32).expand_dims(TOKENS)
        if IS_GATED:
            up += tl.load(bias + size_out + o, mask=o < size_out).to(tl.float32).expand_dims(TOKENS)
    if NAME is not None:  # rounded first, as it is in training
        gate, _ = value_and_slope(gate.to(ELEMENT).to(tl.float32), NAME)
    if IS_GATED:
        gate *= up.to(ELEMENT).to(tl.float32)
    return gate


@triton.jit(do_not_specialize=["num_tokens"])
def _activation_gradient_kernel(
    inner, grad, activated, of_inner, sums, num_tokens, size, stride,
    NAME: tl.constexpr, IS_GATED: tl.constexpr, BLOCK: tl.constexpr,
):  # fmt: skip
    column = tl.program_id(1) * BLOCK + tl.arange(0, BLOCK)
    inside = column < size
    width = size * (2 if IS_GATED else 1)
    element: tl.constexpr = inner.dtype.element_ty
    gate_sum, up_sum = tl.zeros([BLOCK], tl.float32), tl.zeros([BLOCK], tl.float32)

    for token in range(tl.program_id(0), num_tokens, tl.num_programs(0)):
        row = tl.cast(token, tl.int64)
        at_gate, at = row * width + column, row * size + column
        of_output = tl.load(grad + at, mask=inside, other=0.0).to(tl.float32)
        value, slope = value_and_slope(tl.load(inner + at_gate, mask=inside, other=0.0).to(tl.float32), NAME)
        if IS_GATED:
            of_up = of_output * value
            tl.store(of_inner + at_gate + size, of_up.to(element), mask=inside)
            up_sum += of_up
            up = tl.load(inner + at_gate + size, mask=inside, other=0.0).to(tl.float32)
            value *= up
            slope *= up
        of_gate = of_output * slope
        gate_sum += of_gate
        tl.store(of_inner + at_gate, of_gate.to(element), mask=inside)
        tl.store(activated + at, value.to(element), mask=inside)

    if sums is not None:
        out = sums + tl.program_id(0) * stride + column
        tl.store(out, gate_sum, mask=inside)
        if IS_GATED:
            tl.store(out + size, up_sum, mask=inside)
