"""A mixture of experts against its formula, token by token in float64."""

import pytest
import torch

from nemo_aligner.layers.experts import mixture_in_parts
from tests.support.experts import by_formula, random_experts, random_tokens


@pytest.mark.parametrize("has_shares_of_all", [False, True])
def test_each_token_gets_the_weighted_outputs_of_its_experts(has_shares_of_all):
    hidden_MH, experts = random_tokens(7, 6, 5), random_experts(6, 4, 5, 3, has_shares_of_all)
    torch.testing.assert_close(mixture_in_parts(hidden_MH, experts), by_formula(hidden_MH, experts).float())
