"""`evaluate` shows pass@k for a reward that has a threshold, or is 0 or 1."""

import pandas as pd
import pytest

from nemo_aligner.commands.resolver.offline_request import passing_reward, rewards_of
from nemo_aligner.configuration.flags import Flags
from nemo_aligner.monitoring.report.evaluation import THRESHOLD, scores


@pytest.mark.parametrize(
    ("targets", "given", "expected"), [(["math"], None, 1), (["mine.py:f"], None, None), (["mine.py:f"], 0.9, 0.9)]
)
def test_threshold(targets, given, expected):
    assert passing_reward(rewards_of(Flags(reward=targets)), given) == expected


@pytest.mark.parametrize(
    ("notes", "expected"), [({}, "0.500"), ({THRESHOLD: 0.9}, "1.000"), ({THRESHOLD: None}, "0.500")]
)
def test_pass_rates_follow_the_notes(notes, expected):
    rollouts = pd.DataFrame({"prompt": [0, 1], "reward": [0.8999999761581421, 1], "num_tokens": 1, "finished": True})
    _, table = scores({"model": rollouts}, notes)
    assert table.model.get("pass@1", "")[:5] == expected


def test_rewards_of_0_and_1_have_pass_rates_without_a_threshold():
    rollouts = pd.DataFrame({"prompt": [0, 0, 1, 1], "reward": [0, 1, 0, 0], "num_tokens": 1, "finished": True})
    _, table = scores({"model": rollouts}, {THRESHOLD: None})
    assert (table.model["pass@1"][:5], table.model["pass@2"][:5]) == ("0.250", "0.500")


@pytest.mark.parametrize("rewards", [[0, 0.5, 1], [0, 0.5, 0.5]])
def test_a_graded_reward_has_no_pass_rate(rewards):
    rollouts = pd.DataFrame({"prompt": range(3), "reward": rewards, "num_tokens": 1, "finished": True})
    assert "pass@1" not in scores({"model": rollouts}, {THRESHOLD: None})[1].index
