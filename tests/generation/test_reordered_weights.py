"""A CPU samples from reordered copies of the weights: after enough work, if they fit, and never from stale ones."""

import pytest
import torch
from transformers import LlamaForCausalLM

from nemo_aligner.compat.torch.cpu_linear import can_reorder
from nemo_aligner.generation import reordered_weights
from nemo_aligner.generation.micro_batch import MicroBatch
from nemo_aligner.generation.need import Need
from tests.support.tiny import load_actor, prompt_batch, prompts_of

pytestmark = pytest.mark.skipif(
    torch.cuda.is_available() or not can_reorder(torch.ones(1, 1)), reason="needs oneDNN on an x86 CPU"
)
PROMPTS = [[5, 6, 7], [9, 10, 11, 12, 13], [40]]
LONG = 40  # steps, of which the later ones use the copies


@pytest.fixture
def actor(tiny_nemo, monkeypatch):
    monkeypatch.setattr(reordered_weights, "_SMALLEST_MODEL_BYTES", 0)
    actor = load_actor(tiny_nemo, rs={"length_params.max_length": LONG, "length_params.min_length": LONG})
    actor.prepare_for_inference()
    return actor


@pytest.fixture
def steps(monkeypatch):
    """Of each decode step, whether it used the copies, and its logits."""
    seen, logits = [], MicroBatch._logits

    def recording(self, hidden):
        seen.append((self.reordered.chunks[0].output.is_mkldnn, logits(self, hidden)))
        return seen[-1][1]

    monkeypatch.setattr(MicroBatch, "_logits", recording)
    return seen


def test_the_logits_are_those_of_transformers_before_and_after_the_switch(actor, steps, tiny_hf):
    tokens = actor.infer(prompt_batch(PROMPTS, 0, LONG))["response_tokens"]
    assert not steps[0][0] and steps[-1][0]
    expected = LlamaForCausalLM.from_pretrained(tiny_hf).eval()(tokens).logits
    for step, (_, logits) in enumerate(steps):
        at = torch.tensor([len(prompt) - 1 + step for prompt in PROMPTS])
        torch.testing.assert_close(logits, expected[range(len(PROMPTS)), at], atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("case", ["one sequence", "few steps", "no memory"])
def test_no_copy_is_made_without_a_gain_or_without_room(actor, steps, monkeypatch, case):
    if case == "no memory":
        monkeypatch.setattr(MicroBatch, "_spare_bytes", lambda self: 1000)
    with actor.sampler.changing({"max_length": 5} if case == "few steps" else {}):
        actor.infer(prompt_batch(PROMPTS[: 1 if case == "one sequence" else None], 0, LONG))
    assert steps and not any(is_copy for is_copy, _ in steps)


@pytest.mark.parametrize("change", ["in place", "through data, between calls"])
def test_a_copy_is_not_used_after_the_weights_have_changed(actor, steps, change):
    head = actor.model.embedding.word_embeddings.weight
    needs = {prompt: Need(1, 1) for prompt in prompts_of(PROMPTS)}
    stream = actor.begin_rollouts([list(needs)], needs)
    while not (steps and steps[-1][0]):
        stream.step()
    if change == "in place":
        with torch.no_grad():
            head.zero_()
    else:
        head.data.zero_()
        stream = actor.begin_rollouts([list(needs)], {prompt: Need(1, 1) for prompt in needs})
    steps.clear()
    while not stream.is_done:
        stream.step()
    assert steps[-1][0] and not any(logits.any() for _, logits in steps)


def test_the_copies_are_freed_with_the_kv_cache(actor):
    actor.infer(prompt_batch(PROMPTS, 0, LONG))
    actor.finish_inference()
    assert not actor.sampler.generator._engine.micro_batches[0].reordered.chunks
