"""The Triton kernels against the same operations in plain torch, in float32 on the same inputs.

They also run on a CPU, in Triton's interpreter: `TRITON_INTERPRET=1 pytest tests/gpu/test_kernels.py`. The
interpreter's bfloat16 products are wrong, so float16 is used there instead.

Legend: V ids.
"""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from torch.nn import functional as F

from nemo_aligner.generation import sampling
from nemo_aligner.generation.device_batch import DeviceBatch, advance_, progress
from nemo_aligner.generation.invalid_logits import INVALID_TOKEN
from nemo_aligner.generation.sampling import SamplingParams
from nemo_aligner.generation.sequence import Decoding, Sequence
from nemo_aligner.layers.activation import Activation, activate
from nemo_aligner.layers.norm import NormWeights
from nemo_aligner.layers.ops import Branch
from nemo_aligner.layers.products import product, product_in_parts
from tests.support.kernel_checks import add_norm_in_torch, check_products_in_parts
from tests.support.kernel_setup import DEVICE, DTYPES, HALF, INTERPRETED, assert_close

triton_launch = pytest.importorskip("nemo_aligner.layers.kernels.launch")
triton_ops = pytest.importorskip("nemo_aligner.layers.kernels.ops")
triton_products = pytest.importorskip("nemo_aligner.layers.kernels.products")
triton_sampling = pytest.importorskip("nemo_aligner.generation.sampling_kernels")

RUNS_INTERPRETED = True


@pytest.fixture
def normal():
    generator = torch.Generator(DEVICE).manual_seed(0)
    return lambda *shape, dtype: torch.randn(*shape, device=DEVICE, generator=generator).to(dtype)


@DTYPES
@pytest.mark.parametrize("size", [64, 576, 2048])
@pytest.mark.parametrize("is_rms", [True, False], ids=["rms", "layer"])
@pytest.mark.parametrize("zero_centered", [True, False])
def test_residual_and_norm(normal, dtype, size, is_rms, zero_centered):
    hidden, delta, bias = normal(33, size, dtype=dtype) + 1, normal(33, size, dtype=dtype), normal(size, dtype=dtype)
    weight, shift = normal(size, dtype=dtype), None if is_rms else normal(size, dtype=dtype)
    in_float = NormWeights(weight.float(), None if is_rms else shift.float(), 1e-5, is_rms, zero_centered)
    norm = NormWeights(weight, shift, 1e-5, is_rms, zero_centered)
    joining, joining_in_float = (replace(each, weight=each.weight.flip(0)) for each in (norm, in_float))
    for branch, branch_in_float in (
        (None, None),
        (Branch(delta), Branch(delta.float())),
        (Branch(delta, bias, None, 0.22), Branch(delta.float(), bias.float(), None, 0.22)),
        (Branch(delta, bias, joining), Branch(delta.float(), bias.float(), joining_in_float)),
    ):
        expected = add_norm_in_torch(hidden.float(), branch_in_float, in_float)
        ours = triton_ops.add_norm(hidden.clone(), branch, norm)
        for one, other in zip(ours, expected, strict=True):
            assert_close(one, other, dtype)


@pytest.mark.parametrize(
    ("rows", "size_in", "size_out"), [(64, 2048, 2048), (3, 8192, 1024), (64, 512, 96), (9, 1168, 70)]
)
@pytest.mark.usefixtures("for_hopper")
def test_products_in_parts_are_summed_with_the_residual(normal, rows, size_in, size_out):
    check_products_in_parts(normal, rows, size_in, size_out)


@pytest.mark.parametrize(("rows", "size_in", "size_out"), [(64, 2048, 6144), (3, 128, 64), (17, 640, 192), (5, 80, 70)])
@pytest.mark.parametrize("with_bias", [True, False])
@pytest.mark.usefixtures("for_hopper")
def test_products_have_their_bias(normal, rows, size_in, size_out, with_bias):
    x, weight = normal(rows, size_in, dtype=HALF), normal(size_out, size_in, dtype=HALF) / size_in**0.5
    bias = normal(size_out, dtype=HALF)
    expected = x.float() @ weight.float().T + with_bias * bias.float()
    assert_close(triton_products.product(x, weight, bias if with_bias else None, None), expected, HALF)


@pytest.mark.parametrize(
    ("name", "capability", "has_functions", "is_early"),
    [
        ("cuda", (9, 0), True, True),
        ("cuda", (10, 0), True, True),
        ("cuda", (8, 9), True, False),
        ("cuda", (9, 0), False, False),  # an older Triton
        ("cpu", None, True, False),
    ],
)
def test_kernels_are_launched_early_where_gpu_and_triton_can(monkeypatch, name, capability, has_functions, is_early):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: capability)
    monkeypatch.setattr(triton_launch, "gdc_wait", object() if has_functions else None)
    options = triton_launch.early_launch.__wrapped__(torch.device(name))
    assert options == ({"EARLY": True, "launch_pdl": True} if is_early else {"EARLY": False})


@pytest.mark.skipif(INTERPRETED, reason="too large")
@pytest.mark.parametrize("rows", [1, 13, 32, 48, 64, 75, 96, 128, 144, 176, 240, 272, 320, 400, 448, 512])
@pytest.mark.parametrize(("hidden", "inner"), [(4096, 14336), (3584, 18944), (2048, 5504), (1168, 4304)])
def test_products_of_real_sizes_wait_for_each_other_in_a_graph(normal, rows, hidden, inner):
    x, swiglu = normal(rows, hidden, dtype=HALF), Activation("silu", F.silu, True)
    shapes = (hidden, hidden), (2 * inner, hidden), (hidden, inner)
    weights, bias = [normal(*shape, dtype=HALF) / shape[1] ** 0.5 for shape in shapes], normal(2 * inner, dtype=HALF)

    def products():
        first = product(x, weights[0], None, None)
        second = product(first, weights[1], bias, swiglu)
        return first, second, product_in_parts(second, weights[2])

    products()
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        first, second, parts = products()
    for _ in range(3):
        x.copy_(normal(*x.shape, dtype=HALF))
        graph.replay()
        exact = [each.float() @ weight.float().T for each, weight in zip((x, first, second), weights, strict=True)]
        assert_close(first, exact[0], HALF)
        assert_close(second, activate((exact[1] + bias).to(HALF).float(), swiglu), HALF)
        assert_close(parts.view(-1, rows, hidden).sum(0), exact[2], HALF)


def test_many_rows_and_odd_sizes_are_left_to_cublas(normal, by_kernels):
    for rows, size_in, size_out in ((257, 512, 64), (4, 500, 64)):
        x, weight = normal(rows, size_in, dtype=HALF), normal(size_out, size_in, dtype=HALF)
        assert torch.equal(product_in_parts(x, weight), F.linear(x, weight))
        assert torch.equal(product(x, weight, None, None), F.linear(x, weight))


@pytest.mark.parametrize("num_rows", [1, 5, 64])
def test_rows_advance_as_on_the_cpu(num_rows):
    generator = torch.Generator().manual_seed(num_rows)
    decoding = Decoding(SamplingParams(), max_length=4, min_length=0, end_ids=(2, 5), num_tokens=9)
    on_cpu, on_gpu = (DeviceBatch(64, 20, decoding, torch.device(name)) for name in ("cpu", DEVICE))
    rows = [Sequence([3] * (1 + index % 7), torch.zeros(4, dtype=torch.float64), 0) for index in range(num_rows)]
    for state in (on_cpu, on_gpu):
        state.put_(list(range(num_rows)), rows)
    for _ in range(6):
        drawn = torch.randint(9, (num_rows,), generator=generator)
        drawn[torch.rand(num_rows, generator=generator) < 0.1] = INVALID_TOKEN
        advance_(drawn, on_cpu)
        triton_sampling.advance_(drawn.to(DEVICE), on_gpu)
        for name in ("tokens_RT", "position_R", "is_done_R", "is_invalid_R"):
            assert torch.equal(getattr(on_cpu, name), getattr(on_gpu, name).cpu()), name
    assert on_cpu.is_done_R.all()


@pytest.mark.parametrize("num_steps", [1, 2, 5])
def test_what_is_seen_of_rows_is_what_the_cpu_sees(num_steps):
    generator = torch.Generator().manual_seed(num_steps)
    state = DeviceBatch(40, 20, Decoding(SamplingParams(), 4, 0, (2,), 9), torch.device("cpu"))
    state.tokens_RT.random_(9, generator=generator), state.position_R.random_(20, generator=generator)
    state.position_R[:3] = torch.tensor([0, 1, 19])
    state.is_invalid_R.random_(2, generator=generator)
    state.prompt_length_R = (state.position_R - 3).clamp(min=1)
    state.logprob_RL.normal_(generator=generator)
    names = "tokens_RT", "logprob_RL", "position_R", "prompt_length_R", "is_invalid_R"
    on_gpu = SimpleNamespace(**{name: getattr(state, name).to(DEVICE) for name in names})
    ours = triton_sampling.progress(on_gpu.position_R[:33], on_gpu, num_steps)
    theirs, logprobs = progress(state.position_R[:33], state, num_steps)
    assert torch.equal(ours[0].cpu(), theirs) and theirs.shape == (33, 2 + num_steps)
    assert torch.equal(ours[1].cpu(), logprobs) and logprobs.shape == (33, num_steps)
    assert theirs[2].tolist() == [19, int(state.is_invalid_R[2]), *state.tokens_RT[2, 20 - num_steps :].tolist()]


@DTYPES
@pytest.mark.parametrize("is_gated", [True, False])
@pytest.mark.parametrize("name", ["silu", "gelu", "gelu_tanh"])
def test_activation(normal, dtype, is_gated, name):
    function = {"silu": F.silu, "gelu": F.gelu, "gelu_tanh": lambda x: F.gelu(x, approximate="tanh")}[name]
    x, activation = normal(33, 3000, dtype=dtype), Activation(name, function, is_gated)
    assert_close(triton_ops.activated(x, activation), activate(x.float(), activation), dtype)


@pytest.mark.parametrize(("rows", "size_in", "size"), [(64, 2048, 8192), (3, 256, 192), (65, 256, 192), (4, 250, 190)])
@pytest.mark.parametrize("with_bias", [True, False])
@pytest.mark.parametrize("is_gated", [True, False])
@pytest.mark.parametrize("name", ["silu", "gelu", "gelu_tanh"])
@pytest.mark.usefixtures("for_hopper")
def test_products_are_activated(normal, by_kernels, rows, size_in, size, with_bias, is_gated, name):
    dtype = HALF
    function = {"silu": F.silu, "gelu": F.gelu, "gelu_tanh": lambda x: F.gelu(x, approximate="tanh")}[name]
    x, activation = normal(rows, size_in, dtype=dtype), Activation(name, function, is_gated)
    size_out = size * (1 + is_gated)
    weight, bias = normal(size_out, size_in, dtype=dtype) / size_in**0.5, normal(size_out, dtype=dtype)
    inner = (x.float() @ weight.float().T + with_bias * bias.float()).to(dtype).float()
    ours = product(x, weight, bias if with_bias else None, activation)
    assert_close(ours, activate(inner, activation), dtype)


@pytest.mark.parametrize("V", [96, 384, 32000, 49152, 128256])
def test_draws_are_those_of_the_cpu_for_the_same_numbers(normal, V):
    logits = (normal(64, 2, V, dtype=torch.float32) * 3)[:, 1]  # rows are not adjacent in memory
    logits[:, 5] = logits[:, 128:256] = -torch.inf
    numbers = torch.rand(64, dtype=torch.float64, generator=torch.Generator().manual_seed(2))
    numbers[0], numbers[1] = 0.0, 1 - 2**-53
    ours, theirs = (
        triton_sampling.sample_token(logits, numbers.to(DEVICE)).cpu(),
        sampling.sample_token(logits.cpu(), numbers),
    )
    assert (ours != theirs).sum() <= 1  # where a number is on the border of two tokens, to float32's last digit
    assert (ours != 5).all() and (ours < V).all()


@pytest.mark.parametrize("V", [384, 32000])
def test_no_token_is_drawn_from_logits_that_are_nan_or_infinite(normal, V):
    logits = normal(5, V, dtype=torch.float32)
    logits[0], logits[1, V // 2], logits[2, V - 1], logits[3] = torch.nan, torch.nan, torch.inf, -torch.inf
    drawn = triton_sampling.sample_token(logits, torch.full((5,), 0.5, dtype=torch.float64, device=DEVICE))
    assert drawn[:4].tolist() == [INVALID_TOKEN] * 4 and 0 <= drawn[4] < V


@DTYPES
@pytest.mark.parametrize(("temperature", "min_length"), [(1.0, 0), (0.7, 0), (1.0, 3)])
@pytest.mark.parametrize(("num_tokens", "V"), [(300, 384), (32000, 32000), (49000, 49152), (500, 384)])
def test_the_next_tokens_are_those_of_the_cpu_for_the_same_rows(normal, dtype, temperature, min_length, num_tokens, V):
    decoding = Decoding(SamplingParams(temperature=temperature), 4, min_length, (2, 5), num_tokens)
    on_cpu, on_gpu = (DeviceBatch(64, 20, decoding, torch.device(name)) for name in ("cpu", DEVICE))
    numbers = torch.rand(40, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(2))
    rows = [Sequence([3] * (1 + index % 7), number, 0) for index, number in enumerate(numbers)]
    on_cpu.put_(list(range(40)), rows), on_gpu.put_(list(range(40)), rows)
    num_generated = torch.arange(40) % 5  # one row in five has reached its end and is still decoded
    for state in (on_cpu, on_gpu):
        state.position_R[:40] += num_generated.to(state.position_R.device)
    logits = normal(40, V, dtype=torch.float32).to(dtype)
    logits[:, 2] += 12  # an end token that nearly every row would draw
    logits[:, num_tokens:] += 30
    theirs, ours = on_cpu.sample(logits.cpu()), triton_sampling.draw_next(logits, on_gpu).cpu()
    assert (ours != theirs).sum() <= 1 and (ours < min(num_tokens, V)).all()
    assert ((ours == 2).sum() > 20) == (min_length == 0) and not (ours[num_generated < min_length] == 2).any()


@DTYPES
@pytest.mark.parametrize("num_tokens", [7, 16384, 39001])
def test_log_probabilities_are_noted_behind_the_earlier_ones(normal, dtype, num_tokens):
    logits = (5 * normal(5, num_tokens + 3, dtype=dtype))[:, :num_tokens]  # rows of a larger matrix
    logits[1, :-2], logits[2, 3] = -torch.inf, torch.nan
    rows = DeviceBatch(5, 20, Decoding(SamplingParams(), 4, 0, (2,), 9), torch.device(DEVICE))
    rows.position_R += torch.arange(5, device=DEVICE)
    rows.logprob_RL.zero_()
    drawn = torch.tensor([0, num_tokens - 1, INVALID_TOKEN, 5, 2], device=DEVICE)
    triton_sampling.note_logprobs_(logits, drawn, rows)
    expected = logits.float().log_softmax(1)[range(5), drawn]
    torch.testing.assert_close(rows.logprob_RL, expected.diag(), equal_nan=True)
