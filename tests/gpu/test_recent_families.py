"""Hybrid models, attention sinks, scaled queries and LoRA through the kernels, against transformers on the CPU."""

import pytest
import torch

from nemo_aligner.generation.pacing import PAGE_SIZE, pacing_for
from nemo_aligner.layers import dispatch
from nemo_aligner.layers.linear_attention import delta_rule_step_
from nemo_aligner.layers.packed_forward import packed_forward
from nemo_aligner.layers.packing import pack_batch
from tests.support import family_checks as on_cpu
from tests.support import scans
from tests.support.families import HAS_LFM_3, convert_tiny
from tests.support.kernel_setup import DEVICE, INTERPRETED
from tests.support.prefixes import check_sampling
from tests.support.tiny import load_actor, prompts_of

pytest.importorskip("nemo_aligner.layers.kernels.ops")

RUNS_INTERPRETED = True
pytestmark = pytest.mark.usefixtures("by_kernels")
NEEDS_FLA = pytest.mark.skipif(dispatch.linear_attention_problem() is not None, reason="needs fla-core")


@pytest.fixture(
    scope="module",
    params=[
        "qwen3_5_moe",
        "nemotron_h",
        "gpt_oss",
        "ministral3",
        "gemma4_small",
        "gemma4_moe",
        "gemma4_unified",
        "lfm2",
        "granite4_moe",
        pytest.param("lfm3", marks=pytest.mark.skipif(not HAS_LFM_3, reason="transformers does not know LFM3")),
    ],
)
def converted(request, tmp_path_factory):
    return convert_tiny(request.param, tmp_path_factory.mktemp(request.param))


@torch.no_grad()
def errors_of_rollouts(actor, reference) -> list[float]:
    """Per token, of the log-probabilities of responses that share prompts and end at different times."""
    actor._sampling_params |= {"use_greedy": False, "end_strings": list("abcd")}
    actor._length_params["max_length"] = 4 if INTERPRETED else 12
    micro_batch = actor.sampler.generator._started_engine().micro_batches[0]
    micro_batch.pacing, micro_batch._max_rows = pacing_for(True, 0), 4  # in the interpreter, too
    actor.prepare_for_inference()
    prompts = prompts_of([list(range(1, 1 + length)) for length in (PAGE_SIZE + 9, PAGE_SIZE - 2)])
    rollouts = [rollout for batch in actor.roll_out([prompts], 3) for rollout in batch]
    assert INTERPRETED or (micro_batch._graphs._graphs and not micro_batch._graphs._is_refused)
    actor.finish_inference()
    expected = (on_cpu.logprobs_of(reference, each.tokens)[-len(each.response) :].sum() for each in rollouts)
    return [abs(each.logprob - x.item()) / len(each.response) for each, x in zip(rollouts, expected, strict=True)]


def test_rollouts_in_cuda_graphs_and_gradients_in_float32(converted, record_property):
    _, reference, actor = converted
    error = max(errors_of_rollouts(actor, reference))
    record_property("log-probability", error)
    assert error <= 1e-4
    on_cpu.check_shared_prompts(actor, reference)


def test_common_prefixes_are_prefilled_once(converted):
    check_sampling(converted[2], converted[1], "like a GPU")


def test_lora_in_float32(converted, tmp_path):
    on_cpu.check_lora(converted[0], tmp_path)


@pytest.mark.skipif(INTERPRETED, reason="the interpreter has no bfloat16")
def test_bfloat16_is_close_to_float32(converted, record_property):
    """Rounding may choose other experts for single tokens, so these are means. A wrong kernel is off by about 1."""
    folder, reference, _ = converted
    actor = load_actor(folder / "model.nemo", precision="bf16", megatron_amp_O2=True)
    errors = errors_of_rollouts(actor, reference)
    (model,), rows = actor.get_model_module_list(), on_cpu.rows_with_shared_prompts()
    logprobs = packed_forward(model, pack_batch(rows, 1, max_tokens=1000, share_up_to=1000)[0].to(torch.device(DEVICE)))
    logprobs.sum().backward()
    expected = torch.cat([on_cpu.logprobs_of(reference, tokens)[mask > 0] for tokens, mask in rows])
    means = {"decoding": sum(errors) / len(errors), "training": (logprobs.cpu() - expected).abs().mean().item()}
    for name, mean in means.items():
        record_property(name, mean)
    assert max(means.values()) <= 0.1 and all(parameter.grad.isfinite().all() for parameter in model.parameters())


@pytest.mark.skipif(INTERPRETED, reason="too slow in the interpreter")
@pytest.mark.parametrize("precision", [32, "bf16"])
def test_heads_of_256_and_512_channels_in_one_model(tmp_path, precision):
    """Those of 512 have kernels for decoding, and take torch's attention for packs."""
    _, reference, actor = converted = convert_tiny("gemma4_unified", tmp_path, head_dim=256, global_head_dim=512)
    if precision == "bf16":
        test_bfloat16_is_close_to_float32(converted, lambda name, value: None)
    else:
        assert max(errors_of_rollouts(actor, reference)) <= 1e-4
        on_cpu.check_shared_prompts(actor, reference)


@NEEDS_FLA
@scans.KINDS
@pytest.mark.parametrize("with_gradients", [False, True])
def test_chunked_kernels_of_fla(record_property, is_delta, with_gradients):
    inputs = [x.to(DEVICE) for x in scans.random_inputs(is_delta, sum(scans.LENGTHS), len(scans.LENGTHS), 32, 16)]
    inputs[:3] = (x.to(torch.float16 if INTERPRETED else torch.bfloat16) for x in inputs[:3])
    error = max(scans.errors_of_scan(is_delta, inputs, with_gradients))
    record_property("error", error)
    assert error <= 2e-2


@NEEDS_FLA
def test_step_kernel_of_fla_leaves_the_state_of_a_finished_sequence_alone():
    inputs = scans.random_inputs(True, 3, 3, 32, 16)
    inputs[3][1] = inputs[4][1] = 0
    expected, on_device = (
        scans.by_tokens([x.double() for x in inputs], [1, 1, 1]),
        [x.clone().to(DEVICE) for x in inputs],
    )
    found = delta_rule_step_(*on_device).cpu(), on_device[-1].cpu()
    torch.testing.assert_close(found, expected, check_dtype=False, rtol=1e-5, atol=1e-5)
    assert torch.equal(found[1][1], inputs[-1][1])
