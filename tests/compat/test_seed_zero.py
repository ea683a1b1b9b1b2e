import pytest
from nemo.collections.nlp.modules.common.megatron import megatron_init

from tests.support.tiny import load_actor, prompt_batch


def test_zero_is_a_seed_like_any_other(tiny_nemo):
    def sampled(seed: int) -> list:
        actor = load_actor(tiny_nemo, rs={"sampling_params.use_greedy": False}, seed=seed)
        actor.prepare_for_inference()
        return actor.infer(prompt_batch([[1, 2, 3]], actor.tokenizer.eos_id, 16))["response_tokens"].tolist()

    assert sampled(0) == sampled(0) != sampled(1)


def test_the_workaround_is_still_needed():
    with pytest.raises(ValueError, match="positive"):
        megatron_init._set_random_seed(0)
