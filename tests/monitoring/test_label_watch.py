"""The warnings of a run that loses a label."""

import pytest

from tests.support.fake_trainer import EOS, Prompts, make_trainer

pytestmark = pytest.mark.usefixtures("one_process")

THRESHOLD = {"accept": {"at_least": 1.0}}


@pytest.fixture
def fit(monkeypatch, log_lines):
    """Six steps on four prompts, whose labels alternate. The first token of a response is its reward."""
    monkeypatch.setattr(Prompts, "record", lambda self, index: {"answer": ("No", "Yes")[index % 2]})

    def run(for_no, for_yes, rs) -> list[str]:
        answers = {index: [[reward, EOS] for reward in (for_no, for_yes)[index % 2]] for index in range(4)}
        make_trainer(answers=answers, g=4, gbs=4, max_epochs=6, rs=rs).fit()
        return log_lines

    return run


def test_a_lost_label_is_named_once(fit):
    (line,) = fit([1], [1] + [0] * 20, THRESHOLD)
    assert line.startswith("step 5: the model no longer samples the answer 'yes': the last 8 prompts")


@pytest.mark.parametrize("for_no, for_yes", [([1], [0] * 5 + [1]), ([0, 1], [0]), ([1], [1])])
def test_a_rare_label_or_a_model_that_has_mastered_none_gets_no_warning(fit, for_no, for_yes):
    assert fit(for_no, for_yes, THRESHOLD) == []
