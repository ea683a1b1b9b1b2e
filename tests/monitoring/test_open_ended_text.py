"""Truncated responses, the KL penalty's ranking, and the watch on degenerating text, with a scripted policy."""

import json
import math

import pytest
import torch

from nemo_aligner.data.chat.completion import Completion
from nemo_aligner.data.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.monitoring.summaries import trained
from nemo_aligner.monitoring.text_watch import TextWatch, are_answers, repetition
from tests.support.fake_trainer import EOS, FakeModel, make_trainer, trained_rows

pytestmark = pytest.mark.usefixtures("one_process")

TRUNCATED = {"selection": {"train_on_truncated": True}}
# The first token is the reward. The best response is truncated, and so are all of the second prompt's.
ANSWERS = {0: ([90, 91], [20, EOS]), 1: ([60, 61], [70, 71])}


def test_truncated_responses_are_trained_on_without_an_end_token(tmp_path, log_lines):
    trainer = make_trainer(prompts=((1,), (2,)), answers=ANSWERS, rs=TRUNCATED, rollout_dir=tmp_path)
    trainer.fit()
    assert sorted(trained_rows(trainer)) == [([1, 90, 91], [1, 2]), ([2, 70, 71], [1, 2])]
    assert not any("truncated" in line for line in log_lines)
    lines = map(json.loads, (tmp_path / "train_rank0.jsonl").read_text().splitlines())
    assert sorted(line["reward"] for line in lines if line["trained_on"]) == [70, 90]
    assert not (tmp_path / "trained_on_rank0.jsonl").exists()  # as SFT data, they would teach stopping


def test_adaptive_sampling_accepts_a_truncated_response():
    rs = {**TRUNCATED, "accept": {"at_least": 50}, "max_rollouts_per_prompt": 4}
    trainer = make_trainer(prompts=((1,), (2,)), answers=ANSWERS, rs=rs)
    trainer.fit()
    assert sorted(tokens for tokens, _ in trained_rows(trainer)) == [[1, 90, 91], [2, 60, 61]]


def test_otherwise_the_run_says_what_it_loses_and_shows_what_it_trains_on(log_lines):
    trainer = make_trainer(prompts=((1,), (2,)), answers=ANSWERS)
    trainer.fit()
    ((_, metrics),) = trainer.logger.of("train_rollouts/")
    assert "selected 20.000 (1 of 2 prompts)" in trained(metrics, 2, 0.0)
    (warning,) = (line for line in log_lines if "length limit" in line)
    assert all(part in warning for part in ("75%", "2 of 2 prompts", "train_on_truncated", "end_strings", "max_length"))


@pytest.mark.parametrize(("first_token", "warns"), [(90, True), (10, False)])
def test_few_truncated_responses_matter_if_they_are_the_best(first_token, warns, log_lines):
    answers = ([first_token, 91], *[[20, EOS]] * 7)
    make_trainer(prompts=((1,), (2,)), n=8, answers={0: answers, 1: answers}).fit()
    assert any("length limit" in line for line in log_lines) == warns


class WithReference(FakeModel):
    """A response's second token is its log-ratio."""

    def response_logprobs(self, rollouts):
        return [-1.0] * len(rollouts)

    def reference_logprobs(self, rollouts):
        self.events.append("reference")
        return [-1.0 - each.response[1].item() for each in rollouts]


@pytest.mark.parametrize(
    ("rs", "best"),
    [
        ({"selection": {"kl_penalty": 0}}, 23),
        ({"selection": {"kl_penalty": 0.1}}, 22),
        ({"selection": {"kl_penalty": 1}}, 20),
        ({"selection": {"kl_penalty": 1, "distinct": True}}, 20),
        ({"selection": {"kl_penalty": 1}, "accept": {"at_least": 22}}, 22),  # the threshold is on the reward itself
    ],
)
def test_responses_are_ranked_by_reward_minus_kl(rs, best):
    answers = ([23, 30, EOS], [22, 12, EOS], [20, 0, EOS])
    model = WithReference({0: answers}, **rs)
    trainer = make_trainer(prompts=((1,),), n=3, g=1, gbs=1, model=model, max_epochs=2)
    trainer.fit()
    assert [tokens[1] for tokens, _ in trained_rows(trainer)] == [23, best]  # the first step's policy is the reference
    is_on = rs["selection"]["kl_penalty"] > 0
    assert model.events.count("reference") == is_on
    assert [each.get("kl") for _, each in trainer.logger.of("train_rollouts/")] == ([0, 14] if is_on else [None] * 2)


def test_repetition_counts_pairs_within_and_across_responses():
    responses = [1, 2, 1, 2, 1], [1, 2, 3], [7]
    rollouts = [Rollout(Prompt(torch.tensor([1]), n), torch.tensor(x), True) for n, x in enumerate(responses)]
    assert repetition(rollouts) == pytest.approx(1 - 3 / 6)
    assert math.isnan(repetition(rollouts[2:]))


def step(reward, repeated=0.1, length=20):
    names = ("global_rewards", "global_rewards_stderr", "repetition", "global_response_lengths_mean")
    return dict(zip(names, (reward, 0.2, repeated, length), strict=True))


@pytest.mark.parametrize(
    ("first", "later", "said"),
    [
        (step(1), step(4, 0.65), "from 1.00 to 4.00 while repetition rose from 10% to 65%"),
        (step(1), step(4, length=3), "from 20 to 3 tokens"),
        (step(1), step(4, 0.2), None),
        (step(1), step(1.3, 0.65), None),
        (step(1, length=3), step(4, 0.65, length=3), None),  # labels
    ],
)
def test_hacking_is_noticed_across_a_restart(tmp_path, first, later, said):
    TextWatch(tmp_path, "stop").look(0, first)
    resumed = TextWatch(tmp_path, "stop")
    warnings = [line for number in (5, 6) if (line := resumed.look(number, later))]
    assert resumed.suspects_hacking == (said is not None) == len(warnings)
    assert said is None or said in warnings[0]


def test_a_damaged_record_of_the_first_step_is_replaced_with_a_warning(tmp_path, log_lines):
    (tmp_path / "first_step.json").write_text('{"step": 0, "rew')
    TextWatch(tmp_path, "stop").look(5, step(1))
    TextWatch(tmp_path, "stop").look(6, step(1))
    assert len(log_lines) == 1 and "first_step.json cannot be read" in log_lines[0] and "with this step" in log_lines[0]


def test_a_run_without_validation_measures_drift_on_responses_that_it_did_not_train_on(tmp_path):
    """The loss of the fake model is 1 plus its weight."""
    answers = dict.fromkeys(range(4), ([30, EOS], [20, EOS]))
    trainer = make_trainer(answers=answers, rollout_dir=tmp_path)
    trainer.fit()
    assert trainer.logger.of("drift/") == [(2, {"distance_from_start": pytest.approx(trainer.model.weight.item())})]
    rows = torch.load(tmp_path / "first_step.pt", weights_only=True)["rows"]
    assert [response.tolist() for _, response, _ in rows] == [[20, EOS]] * 2


@pytest.mark.parametrize(
    "reference, response, num_tokens, expected",
    [
        ("Piano Chill", '"piano chill playlist"', 6, True),
        ({"item": "tea", "count": 2}, '{"item":"tea","count":2}', 12, True),
        ("All Bar One|coffee shop", "near: All Bar One; type: coffee shop", 12, False),
        ("A long and thoughtful review of the film and of its cast.", "Great!", 3, False),
        (None, "Great!", 3, False),
    ],
)
def test_answers_like_their_references_may_be_alike(reference, response, num_tokens, expected):
    rollout = Rollout.of_text(
        Prompt(NO_TOKENS, record={"answer": reference}), Completion.from_fields({"prompt": "", "response": response})
    )
    rollout.response = torch.zeros(num_tokens, dtype=torch.int64)
    assert are_answers([rollout], []) is expected
