"""Majority vote as a reward."""

import pytest

from nemo_aligner.rewards.graders.majority import MajorityVote

pytestmark = pytest.mark.usefixtures("without_limits")


@pytest.mark.parametrize(
    ("responses", "expected"),
    [
        ([r"So \boxed{\frac{1}{2}}.", "The answer is 0.5.", "#### 2", "I get 1/2 of the whole cake"], [1, 1, 0, 1]),
        (["Paris", "paris.", "Rome"], [1, 1, 0]),
        (["She pays 1,200 dollars in all.", "1200", "<think>1200</think> 7"], [1, 1, 0]),
        (["1", "1", "2", "2"], [0, 0, 0, 0]),
        (["1", "I do not know the answer at all", ""], [0, 0, 0]),
        ([r"\boxed{1} or \boxed{2}", "1", "2", "2"], [0, 0, 1, 1]),
        (["So 5.", "Therefore 5.", "Thus, 5", "It is 5.", "7", "7"], [1, 1, 1, 1, 0, 0]),
        (["Paris", "It is Paris.", "It's Paris.", "Definitely Paris.", "Lyon", "Lyon"], [1, 1, 1, 1, 0, 0]),
        (["So it is New York.", "It's New York!", "York", "Sofia"], [1, 1, 0, 0]),
        (["Total Recall", "Total Recall.", "Alien"], [1, 1, 0]),
        (["So B.", "It is (B).", "B", "C", "C"], [1, 1, 1, 0, 0]),
        (["Apollo 11", "Gemini 11", "Soyuz 11"], [0, 0, 0]),
        (["5", "5 km", "5 cm", "5 kg", "7", "7", "7"], [0, 0, 0, 0, 1, 1, 1]),
        (["41 or 42", "41 or 42", "42"], [0, 0, 0]),
        (["The answer is (B).", "B", "The answer is B) Lyon.", "The answer is C.", "(C)"], [1, 1, 1, 0, 0]),
        ([r"\boxed{\text{(B)}}", r"\boxed{B}", "Option B", r"\boxed{C}", "C."], [1, 1, 1, 0, 0]),
        (["The answer is 18 pears.", "So the answer is 18, because 9 + 9 = 18.", "18", "20", "20"], [1, 1, 1, 0, 0]),
        (
            [r"So we get $\sqrt{2}$ here.", r"So we get $\frac{1}{2}$ here.", "So we get $x^2$ here.", "7", "7"],
            [0, 0, 0, 1, 1],
        ),
        (["It is about 2^10 in all", "It is about 3^10 in all", "It is about 5^10 in all", "1", "1"], [0, 0, 0, 1, 1]),
        (["The answer is Paris.", "Paris", "The capital of France is Paris.", "Rome"], [1, 1, 0, 0]),
        (["The answer is 5 km.", "The answer is 5 cm.", "The answer is 5 kg.", "4", "4"], [0, 0, 0, 1, 1]),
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
