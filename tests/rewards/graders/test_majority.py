"""Majority vote as a reward."""

import pytest

from nemo_aligner.rewards.graders.majority import MajorityVote


@pytest.mark.parametrize(
    ("responses", "expected"),
    [
        ([r"So \boxed{\frac{1}{2}}.", "The answer is 0.5.", "#### 2", "I get 1/2 of the whole cake"], [1, 1, 0, 1]),
        (["Paris", "paris.", "Rome"], [1, 1, 0]),
        (["She pays 1,200 dollars in all.", "1200", "<think>1200</think> 7"], [1, 1, 0]),
        (["1", "1", "2", "2"], [0, 0, 0, 0]),
        (["1", "I do not know the answer at all", ""], [0, 0, 0]),
        ([r"\boxed{1} or \boxed{2}", "1", "2", "2"], [0, 0, 1, 1]),
    ],
)
def test_votes(responses, expected):
    assert MajorityVote()(responses) == expected


def test_prompts_vote_separately_and_truncated_responses_not_at_all():
    rewards = MajorityVote()(
        list("1122222"), prompts=list("aaaaabb"), finished=[True, True, True, False, False, True, True]
    )
    assert rewards == [1, 1, 0, 0, 0, 1, 1]
    assert MajorityVote(min_share=0.6)(list("11234")) == [0] * 5
