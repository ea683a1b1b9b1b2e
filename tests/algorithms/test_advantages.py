"""The weights of MaxRL and Reinforce-Rej, against the formulas of their papers."""

import math

import pytest
import torch

from nemo_aligner.rollout import Prompt, Rollout
from tests.by_need import selection


def group(*rewards, index=0):
    prompt = Prompt(torch.tensor([1, 2]), index)
    return [Rollout(prompt, torch.tensor([3, 0]), True, reward=each, number=n) for n, each in enumerate(rewards)]


def weights(rollouts, method, num_select=8):
    chosen = selection(num_select, method=method).choose(rollouts, step=0)
    return [each.weight if each in chosen else 0 for each in rollouts]


def test_weights_are_the_published_ones():
    rewards = torch.tensor([0.0, 1, 0, 0, 1, 0, 0, 0])
    assert weights(group(*rewards.tolist()), "maxrl") == ((rewards - rewards.mean()) / rewards.mean()).tolist()
    assert weights(group(*rewards.tolist()), "reinforce_rej") == (2 * rewards - 1).tolist()


@pytest.mark.parametrize("method", ["maxrl", "reinforce_rej"])
def test_only_mixed_groups_are_trained_on(method):
    rollouts = group(1, 1) + group(0, 0, index=1) + group(1, math.nan, index=2) + group(0, 1, index=3)
    assert weights(rollouts, method) == [0, 0, 0, 0, 0, 0, -1, 1]


def test_a_subset_carries_the_weight_of_the_whole_group():
    assert weights(group(0, 1, 0, 0, 1, 0, 0, 0), "maxrl", 2) == [-6, 6, 0, 0, 0, 0, 0, 0]
    assert weights(group(1, 1, 1, 1, 1, 1, 0), "reinforce_rej", 4) == [2, 2, 2, 0, 0, 0, -1]


def test_a_truncated_response_is_penalized_whatever_its_reward():
    rollouts = group(1, 1)
    rollouts[1].is_end = False
    assert weights(rollouts, "maxrl") == [1, -1]
    assert rollouts[1].loss_mask().tolist() == [0, 1, 1]
