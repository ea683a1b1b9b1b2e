"""Which prompts get further samples, and which are trained on."""

from types import SimpleNamespace

import pytest
import torch

from nemo_aligner.errors import RewardError
from nemo_aligner.testing.utils import Utils
from tests.support.fake_trainer import EOS, FakeModel, FlakyReward, make_trainer, trained_rows
from tests.support.launch import run_ranks

pytestmark = pytest.mark.usefixtures("one_process")

RETRY = {"retry": {"rounds": 2}, "selection": {"skip_unsolved": True}}
THRESHOLD = {"retry": {"rounds": 2}, "accept": {"at_least": 1.0}}
ADAPTIVE = {**THRESHOLD, "max_rollouts_per_prompt": 2}
WRONG, RIGHT = [0, EOS], [1, EOS]
LATE = (WRONG,) * 4 + (RIGHT, WRONG)  # only a retry finds the right one


def one_step(*answers, rs=RETRY, **options):
    """Prompt number i is the token i + 1, and gets two samples first. The first token of a response is its reward."""
    trainer = make_trainer(answers=dict(enumerate(answers)), g=4, gbs=4, mbs=2, rs=rs, **options)
    trainer.fit()
    return trainer


def num_samples(trainer) -> list[int]:
    return [trainer.model.asked[index] + 1 for index in range(4)]


def rewards_trained_on(trainer) -> dict[int, int]:
    return {tokens[0] - 1: tokens[1] for tokens, positions in trained_rows(trainer) if positions}


@pytest.mark.parametrize("rs", [RETRY, THRESHOLD, ADAPTIVE], ids=["no threshold", "threshold", "adaptive"])
def test_a_retry_finds_a_rare_answer_and_a_wrong_one_is_not_trained_on(rs):
    trainer = one_step([RIGHT], LATE, [WRONG], [WRONG, RIGHT], rs=rs)
    assert rewards_trained_on(trainer) == {0: 1, 1: 1, 3: 1}
    assert num_samples(trainer) == [2, 6, 6, 2]
    ((_, metrics),) = trainer.logger.of("train_rollouts/")
    assert metrics["retried_prompts"] == 2
    assert metrics["global_rewards"] == (1 / 4 if rs is ADAPTIVE else 3 / 8)  # of the samples that every prompt has
    assert metrics.get("pass@2", 0.5) == 0.5


def test_a_reward_gets_whole_groups_in_every_round():
    trainer = one_step([RIGHT], LATE, [WRONG], [WRONG])
    for batch in trainer.rollout_phase.rm.batches:
        prompts = batch["prompt_index"].tolist()
        assert prompts[::2] == prompts[1::2] and len(set(prompts)) == len(prompts) / 2
    assert sum(len(batch.rollouts) for batch in trainer.rollout_phase.rm.batches) == 2 + 3 * 6


def test_partial_credit_is_retried_if_several_prompts_reach_the_top():
    partial = ([0, EOS], [3, EOS], [3, EOS], [5, EOS])
    trainer = one_step([[5, EOS]], [[5, EOS]], partial, partial[:2])
    assert num_samples(trainer) == [2, 2, 6, 6] and rewards_trained_on(trainer) == {0: 5, 1: 5, 2: 5, 3: 3}


def test_partial_credit_does_not_outnumber_a_rare_full_credit():
    partial = [[0, EOS], [5, EOS]]
    trainer = one_step([[0, EOS], [10, EOS]], partial, partial, partial)
    assert num_samples(trainer) == [2, 6, 6, 6] and rewards_trained_on(trainer) == {0: 10, 1: 5}


def test_prompts_whose_right_answer_earns_less_are_still_trained_on():
    rare, common = [[0, EOS], [5, EOS]], [WRONG, RIGHT]
    assert rewards_trained_on(one_step(rare, rare, common, common)) == {0: 5, 1: 5, 2: 1, 3: 1}


def test_partial_credit_for_the_answer_of_other_prompts_is_not_trained_on():
    class ByPrompt(FlakyReward):
        def infer_rm(self, batch):
            pairs = zip(batch["prompt_index"].tolist(), batch.rollouts, strict=True)
            rewards = [0.0 if each.response[0] == 0 else 0.2 if index == 3 else 1.0 for index, each in pairs]
            return SimpleNamespace(result=lambda: torch.tensor(rewards)[:, None])

    assert rewards_trained_on(one_step(*[[RIGHT, WRONG]] * 4, rm=ByPrompt(set()))).keys() == {0, 1, 2}
    assert 3 in rewards_trained_on(one_step(*[[RIGHT, WRONG]] * 3, [[2, EOS], WRONG], rm=ByPrompt(set())))


def test_a_continuous_reward_costs_no_further_samples():
    trainer = one_step(*([[10 * index, EOS], [10 * index + 1, EOS]] for index in range(4)))
    assert num_samples(trainer) == [2] * 4 and len(rewards_trained_on(trainer)) == 4


def test_a_step_without_any_reward_still_teaches_finished_responses():
    trainer = one_step(*[[[0, 7], WRONG]] * 4)
    assert num_samples(trainer) == [2] * 4 and rewards_trained_on(trainer) == dict.fromkeys(range(4), 0)


def test_a_better_truncated_response_does_not_make_a_wrong_one_worth_training_on():
    assert rewards_trained_on(one_step([RIGHT], [RIGHT], [RIGHT], [[1, 7], WRONG])).keys() == {0, 1, 2}


@pytest.mark.parametrize(
    "second, third, expected",
    [
        ([[0, 5, 5, EOS]], [[0, 5, 5, EOS]], [6, 6]),
        ([[0, 5, 5, EOS]], [[0, 6, 6, EOS]], [2, 2]),
        ([[0, 5, 5, EOS], [0, 6, 6, EOS]], [[0, 5, 5, EOS], [0, 6, 6, EOS]], [2, 2]),
    ],
    ids=["a wordy label", "reasoning that repeats itself", "varied text"],
)
def test_long_responses_are_retried_only_if_they_repeat_across_prompts(second, third, expected):
    rs = {**RETRY, "retry": {"rounds": 2, "max_tokens": 2}}
    assert num_samples(one_step([RIGHT], second, third, [RIGHT], rs=rs)) == [2, *expected, 2]


@pytest.mark.parametrize("rs, expected", [(RETRY, [6, 6, 2]), (THRESHOLD, [6, 2, 2])])
def test_the_default_length_is_lower_with_a_threshold(rs, expected):
    responses = ([[0, *[5] * (length - 2), EOS]] for length in (6, 8, 9))
    assert num_samples(one_step([RIGHT], *responses, rs=rs)) == [2, *expected]


def retried_on_a_replica(rank: int) -> set[int]:
    Utils.initialize_model_parallel()
    answers = dict(enumerate([[RIGHT], [[0, 5, 5, EOS]], [[0, 6, 6, EOS]], [[0, 5, 5, EOS]]]))
    rs = {**RETRY, "retry": {"rounds": 2, "max_tokens": 2}}
    trainer = make_trainer(answers=answers, g=4, gbs=4, num_val=2, rs=rs)
    trainer.fit()
    return {index for index, last in trainer.model.asked.items() if last > 1}


@pytest.mark.slow
def test_a_response_counts_as_shared_across_replicas():
    assert sorted(map(sorted, run_ranks(retried_on_a_replica, 2))) == [[1], [3]]


def test_only_a_prompt_that_repeats_itself_is_retried_at_a_higher_temperature(monkeypatch):
    found, infer = {}, FakeModel.infer

    def noting(self, batch):
        found.update({index: {**self.sampling_params} for index in batch["prompt_index"].tolist()})
        return infer(self, batch)

    monkeypatch.setattr(FakeModel, "infer", noting)
    trainer = one_step([RIGHT], [WRONG], [WRONG, [0, 5, EOS]], [RIGHT])
    assert num_samples(trainer) == [2, 6, 6, 2] and "top_k" not in trainer.model.sampling_params
    assert [(found[index].get("temperature"), found[index].get("top_k")) for index in (1, 2)] == [(3, 16), (None, None)]


def test_a_prompt_that_the_reward_does_not_score_is_not_retried():
    assert num_samples(one_step([RIGHT], [[99, EOS]], [RIGHT], [RIGHT])) == [2] * 4


def test_without_the_settings_every_prompt_gets_its_samples_and_is_trained_on():
    trainer = one_step([RIGHT], LATE, [WRONG], [WRONG, RIGHT], rs={})
    assert num_samples(trainer) == [2] * 4 and rewards_trained_on(trainer) == {0: 1, 1: 0, 2: 0, 3: 1}


def test_the_responses_of_an_interrupted_retry_are_not_sampled_again(tmp_path):
    answers = [RIGHT], LATE, [WRONG], [WRONG, RIGHT]
    with pytest.raises(RewardError):
        one_step(*answers, rollout_dir=tmp_path, rm=FlakyReward({3}))
    resumed = one_step(*answers, rollout_dir=tmp_path)
    assert resumed.model.asked == {} and rewards_trained_on(resumed) == {0: 1, 1: 1, 3: 1}
