"""A grader's saved rewards stay valid until its version is raised."""

import pytest

from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.functions.call import load_function
from nemo_aligner.rewards.graders.grader import Grader
from nemo_aligner.rewards.legacy_identity import _as_in_release
from nemo_aligner.sampling.journal import Journal
from tests.support.mock_endpoint import server  # noqa: F401


@pytest.mark.parametrize("release", [None, "0.5", "0.6"])
def test_saved_rewards_outlive_a_release_but_not_a_new_version(tmp_path, monkeypatch, release, server):  # noqa: F811
    def description() -> str:
        source = Source("reward", "nemo_aligner.rewards.graders.judge.ModelJudge")
        return load_function(source, {"url": server.url, "model": "teacher"}).description

    earlier = Journal(tmp_path / "journal", _as_in_release(description(), release) if release else description())
    earlier.add_scores([(0, 0, {"reward": 1.0})])
    earlier.close()
    same = Journal(earlier.path, description())
    assert (len([*same.read()]), same.num_discarded()) == (1, 0)
    monkeypatch.setattr(Grader, "version", 2)
    changed = Journal(earlier.path, description())
    assert (len([*changed.read()]), changed.num_discarded()) == (0, 1)
