"""Commands skip the random weights that a checkpoint overwrites."""

import torch

from nemo_aligner.compat.megatron.no_initialization import uninitialized_weights
from tests.support.tiny import load_actor


def test_the_model_is_the_same_and_only_scripts_draw_numbers(tiny_nemo):
    def generator_after_build(actor):
        with actor.randomness.agreed_between_replicas(follows_model_seed=True):
            return torch.get_rng_state()

    with uninitialized_weights():
        model = load_actor(tiny_nemo)
    unused_stream = torch.Generator().manual_seed(model.cfg.seed).get_state()
    assert torch.equal(generator_after_build(model), unused_stream)
    expected = load_actor(tiny_nemo)
    assert not torch.equal(generator_after_build(expected), unused_stream)
    for found, weight in zip(model.parameters(), expected.parameters(), strict=True):
        assert torch.equal(found, weight) and vars(found) == vars(weight)
