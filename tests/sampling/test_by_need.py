"""Sampling by need through the engine: the accepted rollouts are those that one chooses from all of them."""

import string
from types import SimpleNamespace

import pytest
import torch
from transformers import LlamaForCausalLM

from nemo_aligner.distributed.termination import StopRequested
from nemo_aligner.errors import RewardError
from nemo_aligner.generation import micro_batch as micro_batch_module
from nemo_aligner.generation.micro_batch import MicroBatch
from nemo_aligner.generation.rollouts import GenerationSettings, RolloutGenerator
from nemo_aligner.generation.scheduler import Scheduler
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.retry import Retry
from nemo_aligner.sampling.settings import RetrySettings
from tests.support.by_need import (
    MAX_ROLLOUTS,
    NUM_WANTED,
    SlowReward,
    accepted,
    all_rollouts,
    by_need,
    phase_of,
    selection,
)
from tests.support.pacing import pace
from tests.support.saved_rollouts import saved_rollouts
from tests.support.tiers import exhaustive
from tests.support.tiny import load_actor, prompts_of

SAMPLING = {"use_greedy": False, "temperature": 3.0, "end_strings": list(string.ascii_lowercase)}


@pytest.fixture(scope="module")
def actor(tiny_nemo):
    """Its responses have 1 to 12 tokens."""
    rs = {"length_params.max_length": 12, **{f"sampling_params.{name}": value for name, value in SAMPLING.items()}}
    actor = load_actor(tiny_nemo, rs=rs, micro_batch_size=2, global_batch_size=4)
    actor.prepare_for_inference()
    actor.seed_sampling(3)
    return actor


@pytest.fixture(scope="module")
def prompts():
    generator = torch.Generator().manual_seed(7)
    return prompts_of([torch.randint(1, 300, (1 + 5 * row % 17,), generator=generator).tolist() for row in range(14)])


@pytest.fixture(scope="module")
def everything(actor, prompts):
    return all_rollouts(actor, prompts)


def with_rows(actor, max_rows: int):
    actor.sampler.generator.release()
    actor.sampler.generator = RolloutGenerator(actor, GenerationSettings(max_rows_in_flight=max_rows))
    return actor


@pytest.mark.parametrize("max_rows", [6, 256, *exhaustive([1])])
def test_the_accepted_rollouts_are_those_of_all_token_for_token(actor, prompts, everything, max_rows):
    expected = accepted(everything)
    assert len({prompt for prompt, _ in expected}) > 8 and max(number for _, number in expected) > 4
    rollouts = by_need(phase_of(with_rows(actor, max_rows), reward := SlowReward()), prompts)
    assert accepted(rollouts) == expected
    assert reward.num_scored < 0.8 * len(everything)
    scored = {(rollout.prompt.index, rollout.number) for rollout in rollouts if rollout.reward is not None}
    assert {(prompt.index, number) for prompt in prompts for number in (0, 1)} <= scored


def test_a_retry_accepts_what_the_larger_budget_would(actor, prompts, everything):
    retry = Retry(RetrySettings(rounds=3, max_tokens=12), selection().acceptance, NUM_WANTED)
    budget = Budget(5, selection().accept_first, NUM_WANTED, MAX_ROLLOUTS // 4, retry)
    phase, store = phase_of(with_rows(actor, 256), SlowReward())
    assert accepted(phase.run([[prompt] for prompt in prompts], budget, store, step=0)) == accepted(everything)


@pytest.mark.parametrize("num_pages", [10, 24])
@pytest.mark.exhaustive
def test_and_with_hardly_any_memory_and_a_host_that_lags_behind(actor, prompts, everything, num_pages, monkeypatch):
    """Pages of four tokens, for rows of up to 29; some have to wait in the middle of their response."""
    waited, preempt = [], Scheduler.preempt

    monkeypatch.setattr(
        Scheduler, "preempt", lambda self, *args, **more: waited.append(1) or preempt(self, *args, **more)
    )
    pace(monkeypatch, prefill_step=1)
    monkeypatch.setattr(micro_batch_module, "CAPACITY_STEP", 4)
    page = 4 * 2 * 4 * 2 * 16 * 4  # tokens, keys and values, layers, groups, channels, bytes
    monkeypatch.setattr(micro_batch_module, "usable_memory", lambda device: (num_pages + 1) * page)
    rollouts = by_need(phase_of(with_rows(actor, 8), SlowReward()), prompts)
    assert accepted(rollouts) == accepted(everything) and waited
    schedule = actor.sampler.generator._engine.micro_batches[0]._scheduler
    assert schedule.blocks.num_free == num_pages


def test_prompts_take_turns_even_if_few_rows_fit_in_memory(actor, prompts, everything, monkeypatch):
    row = 64 * 2 * 4 * 2 * 16 * 4  # tokens, keys and values, layers, groups, channels, bytes
    monkeypatch.setattr(micro_batch_module, "usable_memory", lambda device: 9 * row)
    most, plan = [], MicroBatch.plan

    def watched_plan(self, *args):
        plan(self, *args)
        most.append(len({row.index for row in self.running}))

    monkeypatch.setattr(MicroBatch, "plan", watched_plan)
    assert accepted(by_need(phase_of(with_rows(actor, 256), SlowReward()), prompts)) == accepted(everything)
    assert max(most) == 4  # of eight places, half are for prompts


def test_any_rule_of_acceptance_gives_what_it_gives_to_all(actor, prompts, everything):
    """Here right responses have to differ in length, so that one may take another's place."""

    def accept(rollouts):
        by_length = {len(rollout.response): rollout for rollout in reversed(rollouts) if rollout.reward == 1.0}
        return sorted(by_length.values(), key=lambda rollout: rollout.number)[:2]

    expected = accepted(everything, accept)
    assert expected != accepted(everything)
    assert accepted(by_need(phase_of(with_rows(actor, 6), SlowReward()), prompts, accept), accept) == expected


class StuckReward(SlowReward):
    """Every response passes, but only requests with a prompt's first response are ever answered."""

    num_workers, num_polls = 64, 0

    def infer_rm(self, batch):
        is_stuck = all(rollout.number > 0 for rollout in batch.rollouts)
        self.num_scored += is_stuck

        def wait(timeout_s):
            self.num_polls += 1
            assert self.num_polls < 2000, "the phase waits for a surplus reward"
            return not is_stuck

        return SimpleNamespace(wait=wait, result=lambda: torch.ones(len(batch.rollouts), 1))


def test_a_phase_does_not_wait_for_the_rewards_of_surplus_responses(actor, prompts):
    phase = phase_of(with_rows(actor, 256), reward := StuckReward())
    rollouts = by_need(phase, prompts[:4], num_wanted=1)
    assert reward.num_scored > 0
    assert set(accepted(rollouts, selection(1).accept_first)) == {(prompt.index, 0) for prompt in prompts[:4]}


def test_the_rewards_of_surplus_responses_may_arrive_during_a_retry(actor, prompts):
    asked, late = [], []

    def infer_rm(batch):
        (rollout,) = batch.rollouts
        asked.append(rollout.number)
        is_solved = rollout.prompt is not prompts[0]
        is_late = is_solved and rollout.number > 0
        late.append(is_late)
        reward = torch.tensor([[float(is_solved)]])
        return SimpleNamespace(wait=lambda _: not is_late or max(asked) >= 4, result=lambda: reward)

    chosen = selection(1)
    retry = Retry(RetrySettings(rounds=1, max_tokens=12), chosen.acceptance, 1)
    phase, store = phase_of(with_rows(actor, 256), SimpleNamespace(num_workers=64, infer_rm=infer_rm))
    rollouts = phase.run([[each] for each in prompts[:4]], Budget(4, chosen.accept_first, 1, 4, retry), store, step=0)
    assert any(late) and max(asked) == 7
    assert set(accepted(rollouts, chosen.accept_first)) == {(prompt.index, 0) for prompt in prompts[1:4]}


def test_a_run_that_was_stopped_goes_on_with_what_it_has(actor, prompts, everything, tmp_path):
    stops = iter([False] * 2 + [True])

    def sync(is_done=True):
        if next(stops, False):
            raise StopRequested
        return is_done

    with pytest.raises(StopRequested, match=r"the rollouts are in .*unscored_train_step0_rank0\.journal"):
        by_need(phase_of(with_rows(actor, 4), SlowReward(), tmp_path, sync), prompts)
    stored = saved_rollouts(tmp_path)
    assert len(stored) > 10 and any(each["reward"] is not None for each in stored)
    phase = phase_of(with_rows(actor, 4), reward := SlowReward(), tmp_path)
    rollouts = by_need(phase, prompts)
    assert accepted(rollouts) == accepted(everything)
    numbers = [(rollout.prompt.index, rollout.number) for rollout in rollouts]
    assert len(set(numbers)) == len(numbers)  # none was sampled again
    num_unscored = sum(each["reward"] is None for each in stored)
    assert reward.num_scored <= len(rollouts) - len(stored) + num_unscored
    assert not list(tmp_path.glob("unscored*"))


class BrokenReward(SlowReward):
    def infer_rm(self, batch):
        future = super().infer_rm(batch)
        if self.num_scored > 20:
            future.result = self.fail
        return future

    def fail(self):
        raise RewardError("no rewards today")


def test_without_rewards_the_run_ends_and_keeps_its_rollouts(actor, prompts, tmp_path):
    with pytest.raises(RewardError, match=r"no rewards today; the rollouts are in"):
        by_need(phase_of(with_rows(actor, 256), BrokenReward(), tmp_path), prompts)
    stored = saved_rollouts(tmp_path)
    assert len(stored) > 20


def test_a_replaced_prompt_gets_no_more_than_metrics_need(actor, prompts):
    prompts[3].is_stand_in = True
    try:
        rollouts = by_need(phase_of(with_rows(actor, 256), SlowReward()), prompts)
    finally:
        prompts[3].is_stand_in = False
    assert len([rollout for rollout in rollouts if rollout.prompt is prompts[3]]) == 2 < MAX_ROLLOUTS


@pytest.mark.slow
def test_rollouts_know_how_likely_they_were(actor, prompts, everything, tiny_hf):
    """As transformers computes it, although they were sampled at another temperature."""
    llama = LlamaForCausalLM.from_pretrained(tiny_hf).eval()
    by_need_too = by_need(phase_of(with_rows(actor, 3), SlowReward()), prompts)
    for rollout in [*everything[::7], *by_need_too[::5]]:
        logprobs_SV = llama(rollout.tokens[None]).logits[0].log_softmax(dim=-1)
        expected = logprobs_SV[len(rollout.prompt.tokens) - 1 : -1].gather(1, rollout.response[:, None]).sum()
        assert rollout.logprob == pytest.approx(expected.item(), abs=1e-4)
