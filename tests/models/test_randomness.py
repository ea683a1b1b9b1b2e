"""A script controls the policy's random numbers with torch's generator, or with the policy's own seeds."""

import random

import numpy as np
import pytest
import torch

from tests.support.habits import backward, flat, tiny

LORA = "model.peft.peft_scheme=lora", "model.peft.lora_tuning.adapter_dropout=0.5"
PROMPTS = {"text": torch.tensor([[5, 6, 7]] * 2), "length": torch.tensor([3, 3])}


def random_results(policy):
    """Return the initial adapters, two calls each of `respond` and `infer`, and two losses with dropout."""
    adapters = flat(policy.state_dict()).tolist()
    texts = [policy.respond(["Hello"], n=2) for _ in range(2)]
    tokens = [policy.infer(PROMPTS)["response_tokens"].tolist() for _ in range(2)]
    for name, weight in policy.named_parameters():
        if "adapter" in name:
            weight.data.fill_(0.1)
    return [adapters, *texts, *tokens, backward(policy), backward(policy)]


def assert_all_differ(first, second):
    assert all(one != other for one, other in zip(first, second, strict=True))
    assert all(call != next_call for call, next_call in zip(first[1::2], first[2::2], strict=True))


def test_torchs_seed_decides_a_scripts_results():
    def results(seed):
        torch.manual_seed(seed)
        return random_results(tiny(*LORA))

    assert results(1) == results(1)
    assert_all_differ(results(1), results(2))


@pytest.mark.parametrize("seed", [7, 1234])
def test_a_model_seed_takes_the_place_of_torchs(seed):
    def results(seed):
        torch.seed()
        return random_results(tiny(*LORA, f"model.seed={seed}"))

    assert results(seed) == results(seed)
    assert_all_differ(results(seed), results(seed + 1))


def test_a_seed_repeats_responses():
    policy = tiny()
    assert policy.respond(["Hello"], seed=3) == policy.respond(["Hello"], seed=3) != policy.respond(["Hello"], seed=4)

    def after_seeding(step):
        policy.seed_sampling(step)
        return [policy.respond(["Hello"]) for _ in range(2)]

    first, second = after_seeding(1)
    assert after_seeding(1) == [first, second] and first != second and first not in after_seeding(2)


def test_loading_leaves_the_global_generators_alone():
    def draws(loads):
        random.seed(1)
        np.random.seed(1)
        torch.manual_seed(1)
        if loads:
            tiny(seed=77)  # a model that has to be converted first
        return random.random(), np.random.rand(), torch.rand(()).item()

    assert draws(loads=True) == draws(loads=False)
