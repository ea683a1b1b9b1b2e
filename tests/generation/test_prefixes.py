"""A prefix of several prompts is prefilled once. `tests/convert/test_families.py` has the other kinds of layers."""

import itertools
import pickle
import random
from collections import deque

import pytest
import torch
from megatron.core import parallel_state
from transformers import LlamaForCausalLM

from nemo_aligner.data.rollout import Prompt
from nemo_aligner.generation import attention, micro_batch, scheduler
from nemo_aligner.generation.prefixes import MOST_PREFIXES, PrefixFinder
from nemo_aligner.generation.scheduler import Scheduler
from nemo_aligner.generation.sequence import SharedPrompt
from tests.support import by_need
from tests.support.allocations import Allocations
from tests.support.conversing import Echo, converse, needs_of
from tests.support.launch import end_layout, run_ranks
from tests.support.prefixes import (
    ROUTES,
    assert_logprobs_of,
    counting_prefills,
    mixed_prompts,
    num_computed,
    sampled,
    sampling_by,
)
from tests.support.tiers import exhaustive, exhaustive_except
from tests.support.tiny import load_actor, prompts_of

POSITION_BYTES = 2 * 4 * 2 * 16 * 4  # keys and values, layers, groups, channels, bytes


@pytest.fixture(scope="module")
def actor(tiny_nemo):
    return load_actor(
        tiny_nemo, rs={"sampling_params.end_strings": ["a", "b"]}, micro_batch_size=2, global_batch_size=4
    )


@pytest.fixture(scope="module")
def reference(tiny_hf):
    return LlamaForCausalLM.from_pretrained(tiny_hf).eval()


def responses(rollouts):
    return [each.response.tolist() for each in rollouts]


def unshared(actor, route, prompts, monkeypatch):
    with monkeypatch.context() as patch, sampling_by(actor, route), counting_prefills() as counts:
        patch.setattr(PrefixFinder, "assign", lambda self, prompts: prompts)
        rollouts = sampled(actor, prompts)
    assert sum(counts) == sum(len(prompt) - 1 for prompt in prompts)
    return responses(rollouts)


def limit_cache(monkeypatch, num_positions):
    monkeypatch.setattr(micro_batch, "usable_memory", lambda device: num_positions * POSITION_BYTES)


def prefix_lengths(finder, texts):
    prompts = [SharedPrompt(tokens, deque()) for tokens in texts]
    finder.assign(prompts)
    return [len(prompt.prefix.tokens) if prompt.prefix else 0 for prompt in prompts]


def test_a_prefix_must_save_enough_and_leaves_each_prompt_a_token():
    common = list(range(40))
    assert prefix_lengths(PrefixFinder(64), [[*common, 1], [*common, 2]]) == [0, 0]
    assert prefix_lengths(PrefixFinder(64), [[*common, 1], [5], [*common, 2], common]) == [39, 0, 39, 39]


def test_prompts_that_arrive_one_by_one_share_from_the_second_on():
    finder, common = PrefixFinder(64), list(range(100))
    assert [prefix_lengths(finder, [[*common, own, 0]]) for own in (1, 2, 3)] == [[0], [100], [100]]


@pytest.mark.parametrize("route", ROUTES)
def test_each_prefix_is_prefilled_once_and_changes_no_token(actor, reference, monkeypatch, route):
    prompts = mixed_prompts()
    with sampling_by(actor, route), counting_prefills() as counts:
        rollouts = sampled(actor, prompts)
        page_size = actor.sampler.generator._engine.micro_batches[0]._cache.page_size
    assert sum(counts) == num_computed(prompts) and (page_size > 100) == (route == "whole rows")
    assert_logprobs_of(reference, rollouts)
    assert responses(rollouts) == unshared(actor, route, prompts, monkeypatch)


@pytest.mark.slow
def test_more_prefixes_than_are_kept_are_each_prefilled_once(actor, reference):
    lengths = range(40, 41 + MOST_PREFIXES + 3)
    prompts = mixed_prompts(lengths, number=3)
    with sampling_by(actor, "like a GPU", max_rows=4), counting_prefills() as counts:
        rollouts = sampled(actor, prompts, 1)
    assert sum(counts) == num_computed(prompts, lengths, 3)
    assert [each.prompt.tokens.tolist() for each in rollouts] == prompts
    assert_logprobs_of(reference, rollouts)


@pytest.mark.parametrize("num_pages", [45, 33, 21, 9])
def test_a_small_cache_still_shares_a_prefix_and_prefills_prompts_together(actor, monkeypatch, num_pages):
    prompts = mixed_prompts([20], number=40)[:-1]
    with sampling_by(actor, "small pages"):  # the prefix is too short for them, so a page holds a sequence
        expected = responses(sampled(actor, prompts, 1))
    limit_cache(monkeypatch, 64 * num_pages)
    with sampling_by(actor, "small pages"), counting_prefills() as counts:
        assert responses(sampled(actor, prompts, 1)) == expected
    assert sum(counts) == num_computed(prompts, [20], 40) and len(counts) <= 2 + 3 * 40 / num_pages


def test_the_cache_holds_a_prefix_once(actor, monkeypatch):
    """Without sharing, 420 positions would hold four of these sequences."""
    prompts, most, admit = mixed_prompts([80], number=12)[:-1], [0], Scheduler.admit
    monkeypatch.setattr(Scheduler, "admit", lambda self, *args: (admit(self, *args), most.append(len(self.running))))
    limit_cache(monkeypatch, 420)
    with sampling_by(actor, "like a GPU"):
        sampled(actor, prompts, 1)
    assert max(most) == 12


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "num_positions"),
    [
        ("like a GPU", 140),
        ("like a GPU", 200),
        ("small pages", 200),
        *exhaustive([("like a GPU", 230), ("whole rows", 600)]),
    ],
)
def test_preemption_and_prefills_in_pieces_change_no_token(actor, monkeypatch, route, num_positions):
    prompts = mixed_prompts(number=6)
    expected = unshared(actor, route, prompts, monkeypatch)
    limit_cache(monkeypatch, num_positions)
    for module in (scheduler, attention):
        monkeypatch.setattr(module, "MAX_TOKENS_PER_PREFILL", 23)
    with sampling_by(actor, route):
        assert responses(sampled(actor, prompts)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", exhaustive_except(range(40), 0, 4))
def test_random_prefixes_in_random_caches(tiny_nemo, monkeypatch, seed):
    dice = random.Random(seed)
    window = dice.choice([None, None, [9, 0]])
    actor = load_actor(tiny_nemo, rs={"sampling_params.end_strings": ["a", "b"]}, window_size=window)
    prompts = mixed_prompts([dice.randint(16, 80) for _ in range(dice.randint(1, 11))], dice.randint(2, 6), seed)
    prompts += [prompt[: dice.randint(1, len(prompt))] for prompt in dice.sample(prompts, 3)]
    prompts = [list(prompt) for prompt in dict.fromkeys(map(tuple, prompts))]
    dice.shuffle(prompts)
    route = dice.choice(list(ROUTES))
    expected = unshared(actor, route, prompts, monkeypatch)
    limit_cache(monkeypatch, dice.randint(140, 500) if route == "like a GPU" else dice.randint(520, 1500))
    monkeypatch.setattr(scheduler, "MAX_TOKENS_PER_PREFILL", dice.choice([23, 64, 4096]))
    with sampling_by(actor, route, dice.choice([None, 1, 3, 9])):
        assert responses(sampled(actor, prompts)) == expected


def test_a_prefix_is_computed_again_with_new_weights(tiny_nemo, tiny_hf):
    actor, reference = load_actor(tiny_nemo), LlamaForCausalLM.from_pretrained(tiny_hf).eval()
    with sampling_by(actor, "small pages"), torch.no_grad():
        sampled(actor, mixed_prompts())
        actor.model.embedding.word_embeddings.weight.mul_(1.5)
        reference.get_input_embeddings().weight.mul_(1.5)
        assert_logprobs_of(reference, sampled(actor, mixed_prompts()))


@pytest.mark.slow
@pytest.mark.parametrize("route", ["small pages", "like a GPU"])
def test_an_out_of_memory_error_in_any_prefill_changes_no_token(actor, monkeypatch, route):
    prompts = mixed_prompts()
    expected = unshared(actor, route, prompts, monkeypatch)
    for failing in (0, 1, 2):
        numbers, attend = itertools.count(), attention.PrefillAttention.__init__

        def failing_once(*args, numbers=numbers, failing=failing, attend=attend):
            if next(numbers) == failing:
                raise torch.OutOfMemoryError("CUDA out of memory")
            attend(*args)

        with monkeypatch.context() as patch, sampling_by(actor, route):
            patch.setattr(attention.PrefillAttention, "__init__", failing_once)
            assert responses(sampled(actor, prompts)) == expected and next(numbers) > failing + 1


def test_an_out_of_memory_error_while_decoding_changes_no_token(actor, monkeypatch):
    prompts = mixed_prompts(number=2)
    expected = unshared(actor, "small pages", prompts, monkeypatch)
    errors = Allocations(lambda site, count: site[1].startswith("decode_attention.py") and count == 9, most=1)
    with sampling_by(actor, "small pages"), errors:
        assert responses(sampled(actor, prompts)) == expected and errors.num_failed == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("route", ["whole rows", "like a GPU"])
def test_adaptive_sampling_accepts_the_same_responses(actor, monkeypatch, route):
    def accepted():
        with sampling_by(actor, route, max_rows=5):
            phase = by_need.phase_of(actor, by_need.SlowReward())
            return by_need.accepted(by_need.by_need(phase, prompts_of(mixed_prompts())))

    shared = accepted()
    monkeypatch.setattr(PrefixFinder, "assign", lambda self, prompts: prompts)
    assert shared == accepted() != {}


@pytest.mark.slow
@pytest.mark.parametrize("route", ["like a GPU", *exhaustive(["whole rows"])])
def test_episodes_share_their_system_prompt(tiny_nemo, reference, monkeypatch, route):
    actor = load_actor(tiny_nemo)
    system = {"role": "system", "content": "the quick brown fox jumps over the lazy dog " * 4}
    chats = ([system, {"role": "user", "content": text}] for text in ("one two", "seven", "a good answer", "the sun"))
    prompts = [Prompt(torch.tensor([1]), index, {"messages": chat}) for index, chat in enumerate(chats)]

    def played():
        with sampling_by(actor, route), counting_prefills() as counts:
            return converse(actor, Echo(patience=2), needs_of(prompts, 2)), sum(counts)

    episodes, num_prefilled = played()
    assert max(len(each.turns) for each in episodes) > 1
    for each in episodes:
        logprobs = reference(each.tokens[None]).logits[0, :-1].log_softmax(-1).gather(1, each.tokens[1:, None])
        own = sum(logprobs[len(each.before) - 1 :][start:end].sum() for start, end in each.turns)
        assert each.logprob == pytest.approx(own.item(), abs=1e-3)
    monkeypatch.setattr(PrefixFinder, "assign", lambda self, prompts: prompts)
    alone, num_alone = played()
    assert responses(episodes) == responses(alone)
    assert num_alone - num_prefilled >= 2 * len(actor.tokenizer.text_to_ids(system["content"]))


def sample_in_layouts(rank, archive):
    found = []
    for tensor_size, num_stages in ((2, 1), (1, 2)):
        parallel_state.initialize_model_parallel(tensor_size, num_stages)
        sizes = {"tensor_model_parallel_size": tensor_size, "pipeline_model_parallel_size": num_stages}
        actor = load_actor(archive, 2, micro_batch_size=1, global_batch_size=4, **sizes)
        for route in ROUTES:
            with sampling_by(actor, route), counting_prefills() as counts:
                rollouts = pickle.dumps(sampled(actor, mixed_prompts(number=8)))  # by value, as this process ends
                found.append((rollouts, sum(counts), num_stages))
        end_layout()
    return found


@pytest.mark.exhaustive
def test_tensor_and_pipeline_parallel_ranks_share_alike(tiny_nemo, reference):
    once = num_computed(mixed_prompts(number=8), number=8)
    first, last = run_ranks(sample_in_layouts, 2, str(tiny_nemo))
    for (of_first, *counts), (rollouts, num_prefilled, num_stages) in zip(first, last, strict=True):
        assert_logprobs_of(reference, pickle.loads(rollouts))  # only the last stage knows them
        assert responses(pickle.loads(of_first)) == responses(pickle.loads(rollouts)) and counts[0] == num_prefilled
        assert num_prefilled <= once + (num_stages - 1) * (79 + 64 + 8)  # each micro-batch has its own cache
