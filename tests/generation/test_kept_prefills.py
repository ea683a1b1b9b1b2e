"""Within `keeping_prefills`, a phase reuses the prefills of the one before, and samples what it would without them."""

import pytest

from nemo_aligner.generation.kept_prefills import keeping_prefills
from nemo_aligner.generation.micro_batch import MicroBatch
from nemo_aligner.testing import tiny_policy

OPENING = "the quick brown fox jumps over the lazy dog " * 6
PROMPTS = [f"{OPENING}{word}" for word in ("one", "two three", "four five six", "seven")]


def edit_weights(policy):
    for name, parameter in policy.named_parameters():
        if "linear_qkv.weight" in name:
            parameter.data.mul_(1.5)


@pytest.mark.parametrize("model_type", ["llama", "gemma3_text"])
@pytest.mark.parametrize(
    ("prompts", "edit", "is_reused"),
    [(PROMPTS, None, True), (PROMPTS, edit_weights, False), ([f"a {each}" for each in PROMPTS], None, False)],
    ids=["same", "other weights", "other prompts"],
)
def test_the_second_phase_is_exact(monkeypatch, model_type, prompts, edit, is_reused):
    policy = tiny_policy(model_type=model_type)
    prefills, prefill = [], MicroBatch._prefill
    monkeypatch.setattr(MicroBatch, "_prefill", lambda *arguments: prefills.append(1) or prefill(*arguments))

    def greedy():
        return [(each.response.tolist(), each.logprob) for (each,) in policy.sample(prompts, n=1, use_greedy=True)]

    with keeping_prefills():
        list(policy.sample(PROMPTS, n=1))
        if edit:
            edit(policy)
        prefills.clear()
        found = greedy()
    assert (not prefills) == is_reused
    assert found == greedy()
