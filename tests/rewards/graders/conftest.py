import pytest

from nemo_aligner.rewards.graders import majority, maths, texts


@pytest.fixture
def without_limits(monkeypatch):
    """For tests of verdicts: grade in this process. A fork of it takes longer, and loses what the parsers cache."""
    for module in (majority, maths, texts):
        monkeypatch.setattr(module, "judge_each", lambda judge, rows: [judge(*row) for row in rows])
