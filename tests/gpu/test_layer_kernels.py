"""A training layer's kernels against float64, compared with torch's own functions in the same precision.

They also run on a CPU, in Triton's interpreter: `TRITON_INTERPRET=1 pytest tests/gpu/test_layer_kernels.py`. It
truncates to bfloat16 where a GPU rounds.

Legend: T tokens, H hidden size, F width of the MLP, Z parts of a sum.
"""

import copy
import functools

import pytest
import torch
from megatron.core.transformer.transformer_layer import TransformerLayer
from torch.nn import functional as F

from nemo_aligner.layers import heads
from nemo_aligner.layers import ops as layer_ops
from nemo_aligner.layers.activation import Activation, activate
from nemo_aligner.layers.norm import Norm
from tests.support.fused_layers import MODELS, assert_same, outcome, part_of
from tests.support.heads import KINDS, SHAPES, a_layer, exact_heads, some_angles
from tests.support.kernel_errors import DTYPES, SUMMED, check, error, on_device
from tests.support.kernel_setup import DEVICE, INTERPRETED
from tests.support.layer_formulas import norm
from tests.support.tiny import load_actor, save_gpt2_like

layer_kernels = pytest.importorskip("nemo_aligner.layers.kernels.ops")
head_kernels = pytest.importorskip("nemo_aligner.layers.kernels.heads")

RUNS_INTERPRETED = True
NUM_PARTS = 5


def parts(*widths: int | None) -> list[torch.Tensor | None]:
    """Buffers for sums, side by side as in a layer; NaN reveals entries that are not written."""
    of_all = torch.full((NUM_PARTS, sum(width or 0 for width in widths)), torch.nan, device=DEVICE)
    pieces = of_all.split([width or 0 for width in widths], dim=1)
    return [None if width is None else piece for width, piece in zip(widths, pieces, strict=True)]


def check_sums(part: torch.Tensor, exact: torch.Tensor) -> None:
    assert error(part.sum(0), exact) <= SUMMED


def a_norm(normal, size: int, is_rms: bool, zero_centered: bool, dtype) -> Norm:
    made = norm("RMSNorm" if is_rms else "LayerNorm", zero_centered, dtype=dtype)
    made.shape = (size,)
    for name, parameter in list(made.named_parameters()):
        setattr(made, name, torch.nn.Parameter(normal(size, dtype=dtype)))
        assert parameter.dtype == dtype
    return made


NORMS = pytest.mark.parametrize("is_rms", [True, False], ids=["rms", "layer"])
CENTERS = pytest.mark.parametrize("zero_centered", [True, False], ids=["zero", "one"])


@DTYPES
@NORMS
@CENTERS
@pytest.mark.parametrize(("T", "H"), [(1, 96), (37, 576), (3, 2048)])
@pytest.mark.parametrize("with_bias", [True, False])
def test_norm_and_residual(normal, record_property, dtype, is_rms, zero_centered, T, H, with_bias):
    module = a_norm(normal, H, is_rms, zero_centered, dtype)
    x, bias = normal(T, H, dtype=dtype) * 3 + 1, normal(H, dtype=dtype) if with_bias else None
    delta = normal(T, H, dtype=dtype)
    _, normed_of_torch = layer_ops.add_norm(x, None, module)
    _, normed_exact = layer_ops.add_norm(x.double(), None, copy.deepcopy(module).double())

    ours = on_device(x)
    _, normed = layer_kernels.add_norm(ours, None, module.to(DEVICE))
    check(normed, normed_of_torch, normed_exact, record_property, "norm")
    residual, _ = layer_kernels.add_norm(ours, layer_ops.Branch(on_device(delta), on_device(bias)), None)
    exact = x.double() + delta.double() + (bias.double() if with_bias else 0)
    check(residual, layer_ops.add_norm(x, layer_ops.Branch(delta, bias), None)[0], exact, record_property, "residual")
    assert torch.equal(ours.cpu(), x)


@DTYPES
@NORMS
@CENTERS
@pytest.mark.parametrize(
    ("T", "H", "summed"),
    [(1, 96, "all"), (777, 100, "all"), (9, 2048, "of the neighbours"), (9, 96, "of the norm"), (9, 96, "none")],
)
def test_norm_gradient(normal, record_property, dtype, is_rms, zero_centered, T, H, summed):
    module = a_norm(normal, H, is_rms, zero_centered, dtype)
    x, grad, residual_grad = (normal(T, H, dtype=dtype) * scale + 0.5 for scale in (3, 1, 2))
    of_norm, of_neighbours = summed in ("all", "of the norm"), summed in ("all", "of the neighbours")
    widths = [H if of_norm else None, H if of_norm and not is_rms else None, *[H if of_neighbours else None] * 2]
    of_torch = layer_ops.norm_gradient(x, module, grad, residual_grad, None, None)
    in_double = copy.deepcopy(module).double()
    x_exact = x.double().requires_grad_()
    scale = in_double.weight + 1 if zero_centered else in_double.weight
    if is_rms:
        exact = F.rms_norm(x_exact, (H,), scale, module.eps)
    else:
        exact = F.layer_norm(x_exact, (H,), scale, in_double.bias, module.eps)
    exact.backward(grad.double())
    grad_exact = x_exact.grad + residual_grad.double()

    places = parts(*widths)
    normed, grad_x = layer_kernels.norm_gradient(
        on_device(x), module.to(DEVICE), on_device(grad), on_device(residual_grad), *places
    )
    check(normed, of_torch[0], exact.detach(), record_property, "norm")
    check(grad_x, of_torch[1], grad_exact, record_property, "gradient")
    of_parameters = [in_double.weight.grad, None if is_rms else in_double.bias.grad]
    for place, sums in zip(places, [*of_parameters, residual_grad.double().sum(0), grad_exact.sum(0)], strict=True):
        if place is not None:
            check_sums(place, sums)


FUNCTIONS = {"silu": F.silu, "gelu": F.gelu, "gelu_tanh": lambda x: F.gelu(x, approximate="tanh")}
FUNCTIONS["squared_relu"] = lambda x: F.relu(x).square()


@DTYPES
@pytest.mark.parametrize("name", FUNCTIONS)
@pytest.mark.parametrize("is_gated", [True, False], ids=["gated", "plain"])
@pytest.mark.parametrize(("T", "size", "summed"), [(1, 96, True), (777, 100, True), (9, 3000, False)])
def test_activation_gradient(normal, record_property, dtype, name, is_gated, T, size, summed):
    activation = Activation(name, FUNCTIONS[name], is_gated)
    inner, grad = normal(T, size * (1 + is_gated), dtype=dtype) * 2, normal(T, size, dtype=dtype) + 0.5
    of_torch = layer_ops.activation_gradient(inner, grad, activation, None)
    inner_exact = inner.double().requires_grad_()
    exact = activate(inner_exact, activation)
    exact.backward(grad.double())

    (place,) = parts(inner.size(1) if summed else None)
    activated, grad_inner = layer_kernels.activation_gradient(on_device(inner), on_device(grad), activation, place)
    check(activated, of_torch[0], exact.detach(), record_property, "activated")
    check(grad_inner, of_torch[1], inner_exact.grad, record_property, "gradient")
    if summed:
        check_sums(place, inner_exact.grad.sum(0))


@DTYPES
@SHAPES
@KINDS
def test_heads(normal, record_property, request, dtype, G, Q, D, A, kind):
    qkv, grad = (normal(23, G, Q + 2, D, dtype=dtype) * scale + 0.5 for scale in (3, 1))
    angles, layer = some_angles(23, A), a_layer(G, Q, D, A, kind, dtype)
    exact, exact_grad, exact_sums = exact_heads(qkv, grad, layer, angles)
    of_torch, grad_of_torch = heads.prepare_heads(qkv.clone(), layer, angles), grad.clone()
    heads.heads_gradient_(grad_of_torch, qkv, layer, angles, *[None] * 5)

    request.getfixturevalue("by_kernels")
    angles, layer = some_angles(23, A, DEVICE), a_layer(G, Q, D, A, kind, dtype, DEVICE)
    cached = torch.full((2, 5, G, 8, D), torch.nan, dtype=dtype, device=DEVICE)
    position = torch.arange(23, device=DEVICE)
    found = heads.prepare_heads(on_device(qkv), layer, angles, heads.CachePlaces(*cached, 3 - position // 8, position))
    check(found, of_torch, exact, record_property, "heads")
    check(heads.prepare_heads(on_device(qkv), layer, angles), of_torch, exact, record_property, "without a cache")
    in_order = cached[:, [3, 2, 1, 0, 4]].permute(1, 3, 2, 0, 4).flatten(0, 1)
    assert torch.equal(in_order[:23], found[:, :, -2:]) and in_order[23:].isnan().all()
    for summed in (range(5), [3], []):
        places = parts(*(None if x is None or n not in summed else len(x) for n, x in enumerate(exact_sums)))
        heads.heads_gradient_(found := on_device(grad), on_device(qkv), layer, angles, *places)
        check(found, grad_of_torch, exact_grad, record_property, "gradient")
        for place, sums in zip(places, exact_sums, strict=True):
            if place is not None and (kind != "layer norm" or dtype == torch.float32):  # that one is torch's
                check_sums(place, sums)


def called_kernel(called: list[str], name: str, kernel, *args):
    called.append(name)
    return kernel(*args)


@pytest.mark.usefixtures("by_kernels")
@pytest.mark.parametrize("kind", ["llama", *MODELS])
def test_a_layer(kind, tiny_hf, tiny_nemo, tmp_path, monkeypatch):
    """Gradients of all parameters, without and with frozen ones, against megatron-core's modules."""
    path = tiny_nemo if kind == "llama" else save_gpt2_like(tiny_hf, tmp_path / "model.nemo", **MODELS[kind])
    layer = load_actor(path).model.decoder.layers[0].train()
    called = []
    for name in ("add_norm", "norm_gradient", "activation_gradient", "heads_gradient_"):
        module = head_kernels if name == "heads_gradient_" else layer_kernels
        spy = functools.partial(called_kernel, called, name, getattr(module, name))
        monkeypatch.setattr(module, name, spy)
    if INTERPRETED:
        monkeypatch.setattr(layer_ops, "_num_parts", lambda device: NUM_PARTS)
    for frozen in ([], [*part_of(layer, "mlp.linear_fc1").parameters(), layer.input_layernorm.weight]):
        for parameter in frozen:
            parameter.requires_grad_(False)
        expected = outcome(layer, TransformerLayer.forward)
        called.clear()
        assert_same(outcome(layer), expected)
        of_joining_norm = ["norm_gradient"] * (kind == "norms_on_both_sides")
        of_mlp = [*of_joining_norm, "activation_gradient", "norm_gradient"]
        forward = ["add_norm"] * 3
        assert called == forward + of_mlp + [*of_joining_norm, "heads_gradient_", "norm_gradient"]


@pytest.mark.skipif(INTERPRETED, reason="the interpreter has one program after the other")
def test_sums_do_not_depend_on_chance(normal):
    x = on_device(normal(100, 256, dtype=torch.bfloat16))
    module = a_norm(normal, 256, False, False, torch.bfloat16).to(DEVICE)
    outcomes = []
    for _ in range(3):
        sums = layer_ops.ColumnSums([module.weight, module.bias], x)
        layer_kernels.norm_gradient(x, module, x.clone(), x, *sums.parts, None, None)
        outcomes.append(torch.cat(sums.finish(fuse=False)))
    assert all(torch.equal(sums, outcomes[0]) for sums in outcomes)
