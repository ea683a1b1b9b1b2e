"""Training on packs on a GPU, in float32 and, through variable-length attention, in bfloat16.

Packs may change only how sums are rounded. So the gradients on packs and on padded rows are both compared with more
exact ones, and those on packs may not be farther off than those on padded rows, except by chance.
"""

import threading

import pytest
import torch
from transformers import LlamaForCausalLM

from nemo_aligner.compat.torch import float32_accumulation
from nemo_aligner.data.rollout import Prompt, Rollout
from nemo_aligner.layers import logprobs
from nemo_aligner.layers.norm import _has_kernel
from nemo_aligner.models.nlp.gpt import loss as loss_module
from nemo_aligner.models.nlp.gpt import passes
from nemo_aligner.models.nlp.gpt.reference import ReferenceWeights
from tests.support.layer_formulas import layer_norm_formula, norm, rms_formula
from tests.support.packed_steps import ROWS, SETTINGS, load_in_bfloat16, training_step
from tests.support.tiny import load_actor
from tests.support.training_steps import hf_logprobs, hf_training_step, make_batch, token_loss

NUM_PACKS = 2


@pytest.fixture(scope="module")
def float32(tiny_nemo):
    return load_actor(tiny_nemo, **SETTINGS)


@pytest.fixture(scope="module")
def of_rounded_weights(tiny_nemo):
    """(loss, gradients) in float32 on padded rows, with weights rounded to bfloat16."""
    actor = load_actor(tiny_nemo, **SETTINGS)
    with torch.no_grad():
        for parameter in actor.parameters():
            parameter.copy_(parameter.bfloat16())
    return training_step(actor, packing=False)


def test_reference_logprobs_equal_those_of_transformers_and_leave_the_weights_in_place(tiny_nemo, tiny_hf):
    actor, tokens = load_actor(tiny_nemo, **SETTINGS), torch.arange(1, 21)
    actor.prepare_for_training()
    reference, pointers = ReferenceWeights(actor.parameters()), [each.data_ptr() for each in actor.parameters()]
    with torch.no_grad():
        for parameter in actor.parameters():
            parameter.zero_()
        logprobs = LlamaForCausalLM.from_pretrained(tiny_hf)(tokens[None]).logits[0, 4:-1].log_softmax(-1)
    with reference.in_use():
        (found,) = actor.response_logprobs([Rollout(Prompt(tokens[:5]), tokens[5:], is_end=True)])
    assert found == pytest.approx(logprobs[range(15), tokens[5:]].sum().item(), rel=1e-4)
    assert [each.data_ptr() for each in actor.parameters()] == pointers
    assert not any(each.any() for each in actor.parameters())


def test_the_backward_pass_stays_in_the_thread_of_its_caller(float32):
    threads = set()
    (gpt_model,) = float32.get_model_module_list()
    weight = gpt_model.decoder.final_layernorm.weight
    hook = weight.register_hook(lambda gradient: threads.add(threading.get_ident()))
    training_step(float32, packing=True)
    hook.remove()
    assert threads == {threading.get_ident()}


def check_errors(packed, padded, exact, record_property) -> None:
    """For each parameter and overall, the errors of packs are no larger than those of padded rows, within tolerance."""
    errors = {}
    for name, gradient in exact[1].items():
        assert gradient.norm() > 0
        errors[name] = [((of[1][name] - gradient).norm() / gradient.norm()).item() for of in (packed, padded)]
    of_packed, of_padded = torch.tensor(list(errors.values())).norm(dim=0).tolist()
    record_property("error packed", of_packed)
    record_property("error padded", of_padded)
    assert of_packed <= 1.25 * of_padded
    too_large = {name: pair for name, pair in errors.items() if pair[0] > 2 * pair[1] + 1e-6}
    assert not too_large, f"relative errors [packed, padded]: {too_large}"


@pytest.mark.parametrize("entries", [logprobs.MAX_CHUNK_ENTRIES, 1000])
def test_packs_in_float32(float32, tiny_hf, monkeypatch, record_property, entries):
    batch = {key: value.cuda() for key, value in make_batch(ROWS).items()}
    hf_model = LlamaForCausalLM.from_pretrained(tiny_hf, torch_dtype=torch.float64).cuda().eval()
    loss = token_loss(hf_logprobs(hf_model, batch["response_tokens"]), batch["mask"])
    exact = hf_training_step(hf_model, float32, loss)
    padded = training_step(float32, packing=False)
    monkeypatch.setattr(logprobs, "MAX_CHUNK_ENTRIES", entries)
    packed = training_step(float32, packing=True)
    assert packed[0] == pytest.approx(exact[0], rel=1e-5)
    check_errors(packed, padded, exact, record_property)


@pytest.mark.parametrize("kind", ["O2", "O2 fused", "autocast"])
def test_packs_in_bfloat16(tiny_nemo, of_rounded_weights, monkeypatch, record_property, kind):
    actor = load_in_bfloat16(tiny_nemo, kind)
    kernels, of_kernel = pytest.importorskip("nemo_aligner.layers.kernels.packed_attention"), []

    def kernel(*args, kernel=kernels.attention_of_heads):
        of_kernel.append(args[0].dtype)
        return kernel(*args)

    monkeypatch.setattr(kernels, "attention_of_heads", kernel)
    padded = training_step(actor, packing=False)
    assert of_kernel == []
    packed = training_step(actor, packing=True)
    assert of_kernel == [torch.bfloat16] * 4 * NUM_PACKS  # four layers
    assert packed[0] == pytest.approx(of_rounded_weights[0], rel=1e-2)
    check_errors(packed, padded, of_rounded_weights, record_property)


def test_products_are_added_in_float32():
    generator = torch.Generator("cuda").manual_seed(1)
    left = torch.randn(64, 512, device="cuda", generator=generator).bfloat16()
    right = torch.randn(512, 32, device="cuda", generator=generator).bfloat16()
    buffer = torch.full((96, 32), 3.0, device="cuda")
    float32_accumulation.add_product_(buffer[32:], left, right)
    expected = 3.0 + left.double() @ right.double()
    assert (buffer[32:].double() - expected).norm() <= 1e-5 * expected.norm()
    assert torch.equal(buffer[:32], torch.full_like(buffer[:32], 3.0))


@pytest.mark.parametrize("name", ["RMSNorm", "LayerNorm"])
def test_norms_in_bfloat16_compute_in_float32(name):
    module = norm(name, dtype=torch.bfloat16).cuda()
    hidden = (torch.randn(64, 8, generator=torch.Generator().manual_seed(0)) * 300 + 50).bfloat16()
    assert _has_kernel(hidden.cuda(), module.weight, module.bias)
    scale = module.weight.detach().cpu().bfloat16()
    expected = rms_formula(hidden, scale) if name == "RMSNorm" else None
    if expected is None:
        expected = layer_norm_formula(hidden, scale, module.bias.detach().cpu())
    ours = module(hidden.cuda()).cpu()
    assert ours.dtype == torch.bfloat16
    # the result is rounded once; where the shift cancels the rest, that rest's rounding error remains
    torch.testing.assert_close(ours.double(), expected, rtol=2**-8, atol=2**-12)


def test_nothing_in_the_loop_over_packs_makes_the_host_wait(tiny_nemo, monkeypatch):
    """Anything that made it wait would raise an error showing where."""
    actor = load_in_bfloat16(tiny_nemo, "O2 fused")
    training_step(actor, packing=True)
    num_packs = []
    run = passes.get_forward_backward_func()

    def forward_backward(num_microbatches, **kwargs):
        num_packs.append(num_microbatches)
        torch.cuda.set_sync_debug_mode("error")
        try:
            return run(num_microbatches=num_microbatches, **kwargs)
        finally:
            torch.cuda.set_sync_debug_mode("default")

    monkeypatch.setattr(passes, "get_forward_backward_func", lambda: forward_backward)
    training_step(actor, packing=True)
    assert num_packs == [NUM_PACKS]

    def loss_that_waits(logprobs, *args, masked_loss=loss_module.masked_loss):
        logprobs.sum().item()
        return masked_loss(logprobs, *args)

    monkeypatch.setattr(loss_module, "masked_loss", loss_that_waits)
    with pytest.raises(RuntimeError, match="synchronizing CUDA operation"):
        training_step(actor, packing=True)
