"""Chunked linear attention over sequences of many lengths, against its recurrence token by token in float64."""

import torch

from nemo_aligner.layers.linear_attention import delta_rule_step_, state_space_step_
from tests.support.scans import KINDS, LENGTHS, by_tokens, errors_of_scan, random_inputs


@KINDS
def test_outputs_states_and_gradients(is_delta):
    assert max(errors_of_scan(is_delta, random_inputs(is_delta, sum(LENGTHS), len(LENGTHS)))) < 1e-5


@KINDS
def test_a_step_updates_the_states_in_place(is_delta):
    inputs = random_inputs(is_delta, 3, 3)
    expected = by_tokens([x.double() for x in inputs], [1, 1, 1])
    output = (delta_rule_step_ if is_delta else state_space_step_)(*inputs)
    torch.testing.assert_close((output, inputs[-1]), expected, check_dtype=False, rtol=1e-5, atol=1e-5)
