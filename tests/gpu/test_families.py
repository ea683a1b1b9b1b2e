"""Families with operations of their own, through the kernels in float32, against transformers on the CPU."""

import pytest
import torch

from nemo_aligner.data.rollout import Prompt
from nemo_aligner.generation.pacing import PAGE_SIZE, pacing_for
from tests.support.families import convert_tiny
from tests.support.family_checks import check_loss_and_gradients

RUNS_INTERPRETED = True


@pytest.mark.usefixtures("by_kernels")
@pytest.mark.parametrize("name", ["gemma2", "gemma3", "phi4_mini", "olmo2", "granite", "smollm3", "qwen3_moe"])
def test_responses_to_shared_prompts_and_gradients(tmp_path, record_property, name):
    _, reference, actor = converted = convert_tiny(name, tmp_path)
    actor._sampling_params["use_greedy"], actor._length_params["max_length"] = False, 6
    actor.sampler.generator._started_engine().micro_batches[0].pacing = pacing_for(True, 0)  # in the interpreter, too
    prompts = [Prompt(torch.arange(1, 1 + length), index=length) for length in (PAGE_SIZE + 9, PAGE_SIZE - 2)]
    actor.prepare_for_inference()
    rollouts = [rollout for batch in actor.roll_out([prompts], 3) for rollout in batch]
    actor.finish_inference()
    errors = []
    for rollout in rollouts:
        logits = reference(rollout.tokens[None]).logits[0, len(rollout.prompt.tokens) - 1 : -1]
        errors.append(abs(rollout.logprob - logits.log_softmax(1).gather(1, rollout.response[:, None]).sum().item()))
    record_property("log-probability", max(errors))
    assert len(errors) == 6 and all(error <= 1e-4 for error in errors)
    check_loss_and_gradients(converted)
