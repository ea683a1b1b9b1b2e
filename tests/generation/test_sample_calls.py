import datasets
import pytest

from nemo_aligner import load_policy
from nemo_aligner.generation.sample_calls import SampleCalls


def test_an_unfinished_iterator_and_a_later_call_keep_their_own_settings(tiny_nemo):
    def tokens(groups):
        return [[rollout.response.tolist() for rollout in group] for group in groups]

    policy, prompts = load_policy(tiny_nemo), datasets.Dataset.from_dict({"text": ["one", "two", "three"]})[:3]
    sampled, greedy = (tokens(policy.sample(prompts, 4, max_length=3, seed=0, use_greedy=x)) for x in (False, True))
    unfinished = policy.sample(prompts, 4, max_length=3, use_greedy=True)
    first = next(unfinished)
    assert tokens(policy.sample(prompts, 4, max_length=3, seed=0)) == sampled != greedy
    assert tokens([first, *unfinished]) == greedy


def test_an_iterator_that_a_later_call_fails_to_finish_does_not_end_silently():
    def interrupted():
        yield from (1, 2)
        raise KeyboardInterrupt

    calls = SampleCalls()
    earlier = calls.one_at_a_time(interrupted())
    assert next(earlier) == 1
    with pytest.raises(KeyboardInterrupt):
        next(calls.one_at_a_time(x for x in [3]))
    assert list(calls.one_at_a_time(x for x in [4])) == [4] and next(earlier) == 2
    with pytest.raises(RuntimeError, match="sample again"):
        next(earlier)
