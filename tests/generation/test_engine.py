"""The generation engine on the tiny model, compared with Megatron's schedule, transformers and the training forward.

What `infer` promises, whichever backend generates, is in test_generation.py.
"""

import itertools
import logging
import random
import string
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from transformers import LlamaForCausalLM

from nemo_aligner.common import terminal
from nemo_aligner.generation import micro_batch as micro_batch_module
from nemo_aligner.generation import scheduler
from nemo_aligner.generation.device_batch import DeviceBatch, advance_
from nemo_aligner.generation.ends import EndStrings
from nemo_aligner.generation.engine import Engine
from nemo_aligner.generation.invalid_logits import INVALID_TOKEN
from nemo_aligner.generation.micro_batch import MicroBatch
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.pacing import Pacing
from nemo_aligner.generation.rollouts import GenerationSettings, RolloutGenerator
from nemo_aligner.generation.sampling import SamplingParams
from nemo_aligner.generation.scheduler import Scheduler
from nemo_aligner.generation.sequence import Decoding, Sequence, continuation, shared_prompts
from nemo_aligner.layers import weights
from nemo_aligner.layers.config import AttentionOptions
from nemo_aligner.layers.weights import find_weights_of_chunks, unsupported_by_engine
from nemo_aligner.models.nlp.gpt import sampler
from tests.support.draws import PROBABILITIES, assert_drawn_from, uniforms
from tests.support.engine import (
    NUM_NEW_TOKENS,
    actor,
    batch_of,
    bytes_per_page,
    generating,
    ids_with,
    ragged_prompts,
    responses_of,
)
from tests.support.pacing import LIKE_A_GPU, pace
from tests.support.rounding import TINY_FORWARD, assert_only_rounding
from tests.support.tiers import exhaustive, slow
from tests.support.tiny import load_actor, prompts_of

__all__ = ["actor", "generating"]  # fixtures

RARE = "g01"  # characters that end most rows, at different times


def addresses_of(actor) -> tuple:
    return find_weights_of_chunks([actor.model])[0].pointers()


# The tokens


@pytest.fixture(scope="module")
def hf_responses(tiny_hf, actor):
    """Greedy responses of transformers to the ragged prompts, padded with the end token."""
    model = LlamaForCausalLM.from_pretrained(tiny_hf).eval()
    prompts, eos_id = ragged_prompts(), actor.tokenizer.eos_id
    width = max(map(len, prompts))
    tokens = torch.tensor([[eos_id] * (width - len(prompt)) + prompt for prompt in prompts])
    mask = torch.tensor([[0] * (width - len(prompt)) + [1] * len(prompt) for prompt in prompts])
    generated = model.generate(
        tokens, attention_mask=mask, max_new_tokens=NUM_NEW_TOKENS, do_sample=False, pad_token_id=eos_id,
        suppress_tokens=list(range(actor.tokenizer.vocab_size, 384)),
    )  # fmt: skip
    return generated[:, width:].tolist()


def test_greedy_tokens_equal_the_schedules_and_transformers_with_rows_ending_and_joining_at_all_times(
    generating, hf_responses, monkeypatch
):
    """64 ragged prompts, up to 64 new tokens each, with at most 7 rows in flight in the engine, or all."""
    actor = generating()
    ends = ids_with(RARE, actor.tokenizer)
    monkeypatch.setitem(actor._sampling_params, "end_strings", list(RARE))
    expected = [until_one_of(row, ends) for row in hf_responses]
    assert len({len(row) for row in expected}) > 10 and max(map(len, expected)) == NUM_NEW_TOKENS
    for backend, max_rows in (("engine", 7), ("engine", 256), ("nemo", 1)):
        rollouts = generating(backend, max_rows).infer(batch_of(actor, ragged_prompts()))
        assert responses_of(rollouts) == expected
        assert rollouts["is_end"].tolist() == [row[-1] in ends for row in expected]


@pytest.mark.parametrize("step", [64, 1])
@pytest.mark.exhaustive
def test_padding_behind_the_prompts_changes_no_token(actor, hf_responses, monkeypatch, step):
    sizes, forward = [], micro_batch_module.forward

    def recording(weights, tokens_M, positions_M, attend, *rest):
        if isinstance(attend, micro_batch_module.PrefillAttention):
            sizes.append(len(tokens_M))
        return forward(weights, tokens_M, positions_M, attend, *rest)

    monkeypatch.setattr(micro_batch_module, "forward", recording)
    ids, num_tokens = actor.tokenizer.eos_id, actor.tokenizer.vocab_size
    decoding = Decoding(SamplingParams(use_greedy=True), NUM_NEW_TOKENS, 0, (ids,), num_tokens)
    rows = [Sequence(prompt, torch.zeros(NUM_NEW_TOKENS, dtype=torch.float64)) for prompt in ragged_prompts()]
    monkeypatch.setattr(micro_batch_module, "MAX_PROMPTS_PER_PREFILL", 10)
    engine = Engine([actor.model], max_rows=10)
    assert engine.micro_batches[0].pacing.prefill_step == 1  # on a CPU
    engine.micro_batches[0].pacing = Pacing(prefill_step=step)
    list(engine.generate(shared_prompts(rows), decoding, EndStrings([], actor.tokenizer)))
    assert [row.generated for row in rows] == [until_one_of(row, {ids}) for row in hf_responses]
    assert len(set(sizes)) > 1 and all(size % step == 0 for size in sizes)


def until_one_of(row: list[int], ends: set[int]) -> list[int]:
    return next((row[: index + 1] for index, token in enumerate(row) if token in ends), row)


@pytest.mark.slow
def test_sampled_tokens_equal_the_schedules(generating, monkeypatch):
    filters = {"use_greedy": False, "temperature": 1.3, "top_k": 40, "top_p": 0.9, "repetition_penalty": 1.2}
    ids = torch.arange(20)[:, None]
    results = []
    for backend, max_rows in (("nemo", 1), ("engine", 256), ("engine", 3)):
        actor = generating(backend, max_rows)
        for key, value in filters.items():
            monkeypatch.setitem(actor._sampling_params, key, value)
        actor.seed_sampling(5)
        results.append(responses_of(actor.infer(batch_of(actor, ragged_prompts(20), rollout_id=ids))))
    assert results[1] == results[0] and results[2] == results[0]
    assert len({tuple(row) for row in results[0]}) == 20


def test_log_probabilities_while_decoding_are_those_of_the_training_forward(generating, monkeypatch):
    actor = generating(max_rows=5)
    prompts, eos_id = ragged_prompts(12), actor.tokenizer.eos_id
    seen = {}
    next_logits = MicroBatch._logits

    def recording(self, hidden_BH):
        logits_BV = next_logits(self, hidden_BH)
        for row, logits_V in zip(self.running, logits_BV.log_softmax(-1), strict=True):
            seen.setdefault(id(row), (row, []))[1].append(logits_V)
        return logits_BV

    monkeypatch.setattr(MicroBatch, "_logits", recording)
    rollouts = actor.infer(batch_of(actor, prompts))
    assert len(seen) == len(prompts)
    assert {tuple(row.generated) for row, _ in seen.values()} == {tuple(row) for row in responses_of(rollouts)}
    for row, logprobs in seen.values():
        tokens = torch.tensor([row.prompt + row.generated])
        with torch.no_grad():
            logits = actor.model(tokens, torch.arange(tokens.size(1))[None], None, labels=None)[0]
        trained = logits[len(row.prompt) - 1 : -1].log_softmax(-1)
        generated = torch.tensor(row.generated)[:, None]
        assert_only_rounding(torch.stack(logprobs).gather(1, generated), trained.gather(1, generated), TINY_FORWARD)
        assert eos_id not in row.prompt


FILTERED = [
    (SamplingParams(), PROBABILITIES),
    (SamplingParams(temperature=0.5), [p**2 / sum(q**2 for q in PROBABILITIES) for p in PROBABILITIES]),
    (SamplingParams(top_k=2), [0, 0.4 / 0.69, 0, 0, 0.29 / 0.69, 0]),
    (SamplingParams(top_p=0.8), [0, 0.4 / 0.84, 0.15 / 0.84, 0, 0.29 / 0.84, 0]),
]


def many_device_rows(decoding: Decoding) -> tuple[DeviceBatch, torch.Tensor]:
    """20,000 rows that follow a prompt of two tokens, and their logits."""
    numbers = uniforms(11)
    rows = DeviceBatch(len(numbers), 6, decoding, torch.device("cpu"))
    rows.put_(list(range(len(numbers))), [Sequence([4, 1], number[None].expand(3), 0) for number in numbers])
    return rows, (torch.tensor([*PROBABILITIES, 1e9]).log() + 3).repeat(len(numbers), 1)


@pytest.mark.parametrize(("sampling", "expected"), FILTERED)
def test_draws_follow_the_filtered_distribution_over_the_ids_that_have_a_token(sampling, expected):
    rows, logits = many_device_rows(Decoding(sampling, 3, 0, (5,), num_tokens=6))
    assert_drawn_from(rows.sample(logits), expected)


def test_draws_before_the_minimum_length_leave_out_what_ends_a_row():
    rows, logits = many_device_rows(Decoding(SamplingParams(), 3, 1, (1, 5), num_tokens=6))
    rest = 1 - PROBABILITIES[1] - PROBABILITIES[5]
    assert_drawn_from(rows.sample(logits), [0 if i in (1, 5) else p / rest for i, p in enumerate(PROBABILITIES)])


@pytest.mark.parametrize("num_logits", [None, 6])
def test_a_tokenizer_may_have_more_tokens_than_the_model_logits(num_logits):
    decoding = Decoding(SamplingParams(), 3, 1, (1, 8), num_tokens=9, num_logits=num_logits)
    rows, logits = many_device_rows(decoding)
    without_1 = [0 if i == 1 else p / (1 - PROBABILITIES[1]) for i, p in enumerate(PROBABILITIES)]
    assert_drawn_from(rows.sample(logits if num_logits else logits[:, :6]), without_1)


def test_draws_with_a_repetition_penalty_count_the_rows_own_tokens_and_no_others():
    rows, _ = many_device_rows(Decoding(SamplingParams(repetition_penalty=2.0), 3, 0, (5,), num_tokens=6))
    rows.tokens_RT[:, 2:] = 3  # left over from an earlier row in this slot
    logits = torch.tensor([1.0, 2.0, 0.5, 1.5, -1.0, 0.0]).repeat(len(rows.position_R), 1)
    penalized = torch.tensor([1.0, 1.0, 0.5, 1.5, -2.0, 0.0])  # the prompt's tokens 4 and 1 are penalized
    assert_drawn_from(rows.sample(logits), penalized.softmax(0))


# What rows share, and who waits


@pytest.mark.exhaustive
def test_a_prompt_is_prefilled_once_for_all_its_rollouts_even_if_they_join_late(generating, monkeypatch):
    actor = generating(max_rows=3)
    prefilled = []
    attention = micro_batch_module.PrefillAttention

    def recording(weights, rotary, cache, prefill):
        prefilled.extend(map(len, prefill.tokens))
        return attention(weights, rotary, cache, prefill)

    monkeypatch.setattr(micro_batch_module, "PrefillAttention", recording)
    monkeypatch.setattr(micro_batch_module, "MAX_PROMPTS_PER_PREFILL", 2)
    prompts = [[5, 6, 7]] * 5 + [[8]] * 4 + [[9, 10]] * 5 + [[5, 6, 7]]
    rollouts = actor.infer(batch_of(actor, prompts))
    assert prefilled == [2, 1, 2]  # all but the last token, which is left to the rows' decoding
    monkeypatch.setattr(micro_batch_module, "PrefillAttention", attention)
    alone = [responses_of(actor.infer(batch_of(actor, [prompt])))[0] for prompt in ([5, 6, 7], [8], [9, 10])]
    assert responses_of(rollouts) == [alone[0]] * 5 + [alone[1]] * 4 + [alone[2]] * 5 + [alone[0]]


@pytest.mark.parametrize(("long", "done"), [(7, [0, 2, 4, 6]), (8, [])])
def test_a_long_prefill_shows_its_progress(generating, monkeypatch, long, done):
    actor, shown, attention = generating(), [], micro_batch_module.PrefillAttention

    def recording(*arguments):
        shown.extend(task.text for task in terminal._display._tasks)
        return attention(*arguments)

    monkeypatch.setattr(micro_batch_module, "PrefillAttention", recording)
    monkeypatch.setattr(micro_batch_module, "_LONG_PREFILL", long)
    monkeypatch.setattr(scheduler, "MAX_TOKENS_PER_PREFILL", 3)
    actor.infer(batch_of(actor, [[5, 6, 7], [8, 9, 10], [11, 12, 13], [14, 15, 16]]))
    assert shown == [f"prefilling the prompts: {count} of 8 tokens" for count in done]


def test_rows_of_later_batches_take_the_places_of_ended_ones_and_batches_come_when_complete(generating, monkeypatch):
    actor = generating(max_rows=4)
    monkeypatch.setitem(actor._sampling_params, "end_strings", list(string.ascii_lowercase[:6]))
    monkeypatch.setitem(actor._sampling_params, "use_greedy", False)
    prompts = ragged_prompts(24)
    batches = [prompts_of(prompts[start : start + 8], start) for start in (0, 8, 16)]
    num_rows, step = [], MicroBatch._step

    def counted(self, rows, chunk):
        num_rows.append(rows)
        return step(self, rows, chunk)

    monkeypatch.setattr(MicroBatch, "_step", counted)
    actor.seed_sampling(2)
    apart = [responses_of(next(actor.roll_out([batch], 1))) for batch in batches]
    steps_apart = len(num_rows)
    num_rows.clear()
    stream = actor.roll_out(batches, 1)
    first = responses_of(next(stream))
    steps_to_the_first = len(num_rows)
    together = [first, *map(responses_of, stream)]
    assert together == apart
    assert steps_to_the_first < len(num_rows) < steps_apart
    num_generated = sum(len(row) for rows in together for row in rows)
    assert sum(num_rows) == num_generated  # no ended row is decoded
    assert len({len(row) for rows in together for row in rows}) > 5


@pytest.mark.exhaustive
def test_a_host_that_runs_ahead_queues_no_step_that_no_row_can_need(generating, monkeypatch):
    """On the CPU, the host is made to look at tokens as late as on a GPU."""
    actor, prompts = generating(max_rows=5), ragged_prompts(13)
    expected = responses_of(actor.infer(batch_of(actor, prompts)))
    engine = actor.sampler.generator._engine
    engine.micro_batches[0].pacing = Pacing(steps_per_turn=2, turns_ahead=1)
    num_rows, step = [], MicroBatch._step

    def counted(self, rows, chunk):
        num_rows.append(rows)
        return step(self, rows, chunk)

    monkeypatch.setattr(MicroBatch, "_step", counted)
    assert responses_of(actor.infer(batch_of(actor, prompts))) == expected
    assert {len(row) for row in expected} == {NUM_NEW_TOKENS}
    assert num_rows == [5] * (2 * NUM_NEW_TOKENS) + [3] * NUM_NEW_TOKENS
    monkeypatch.setitem(actor._sampling_params, "end_strings", list(string.ascii_lowercase[:6]))
    ending = responses_of(actor.infer(batch_of(actor, prompts)))
    assert engine is actor.sampler.generator._engine
    assert ending == responses_of(generating("nemo").infer(batch_of(actor, prompts)))
    assert len({len(row) for row in ending}) > 3


@pytest.mark.slow
@pytest.mark.parametrize("is_ahead", [*exhaustive([False]), True], ids=["", "host ahead"])
@pytest.mark.parametrize("window", [*exhaustive([None]), 7])
@pytest.mark.parametrize("num_pages", [34, *exhaustive([60, 2000])])
def test_no_token_depends_on_who_shares_the_pages_or_has_to_wait(generating, monkeypatch, num_pages, window, is_ahead):
    """Rows of up to 94 tokens on small pages: up to nine side by side, or hardly more than one."""
    actor, prompts, ids = generating(max_rows=9), ragged_prompts(40), torch.arange(40)[:, None]
    monkeypatch.setitem(actor._sampling_params, "end_strings", list("ab"))
    monkeypatch.setitem(actor._sampling_params, "use_greedy", False)
    monkeypatch.setattr(scheduler, "MAX_TOKENS_PER_PREFILL", 11)  # so that prompts come in pieces
    monkeypatch.setattr(weights, "attention_options", lambda *args: AttentionOptions(window=window))
    actor.seed_sampling(5)
    expected = responses_of(actor.infer(batch_of(actor, prompts, rollout_id=ids)))
    page = bytes_per_page(actor) * 4 // actor.sampler.generator._engine.micro_batches[0]._cache.page_size
    waited, preempt = [], Scheduler.preempt

    monkeypatch.setattr(Scheduler, "preempt", lambda self, waiting: waited.append(1) or preempt(self, waiting))
    pace(monkeypatch, LIKE_A_GPU if is_ahead else Pacing(page_size=4))
    monkeypatch.setattr(micro_batch_module, "usable_memory", lambda device: (num_pages + 1) * page)
    actor = generating(max_rows=9)
    actor.seed_sampling(5)
    assert responses_of(actor.infer(batch_of(actor, prompts, rollout_id=ids))) == expected
    micro_batch = actor.sampler.generator._engine.micro_batches[0]
    assert micro_batch._scheduler.blocks.num_free == micro_batch._cache.num_pages
    if window is None:  # otherwise pages are given back in time
        assert bool(waited) == (num_pages < 100)


def test_what_was_broken_off_leaves_nothing_behind(generating):
    """The device state of rows is kept across phases."""
    actor, prompts = generating(), prompts_of(ragged_prompts(9))
    stream = actor.begin_rollouts([prompts], {prompt: Need(1, 1) for prompt in prompts})
    for _ in range(32):
        assert stream.step() == []
    rows = actor.sampler.generator._engine.micro_batches[0]._batch
    assert (rows.position_R > 0).all() and not rows.is_done_R.any()
    slots = []
    put_ = DeviceBatch.put_

    def noting(self, *args):
        slots.append((self.position_R.tolist(), self.is_done_R.all().item()))
        put_(self, *args)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeviceBatch, "put_", noting)
        actor.infer(batch_of(actor, ragged_prompts(9)))
    assert actor.sampler.generator._engine.micro_batches[0]._batch is rows and slots[0] == ([0] * 9, True)


class AfterAnyToken:
    def may_complete(self, tokens):
        return np.ones(len(tokens), bool)


def test_few_rows_are_left_when_half_of_the_slots_are_free(generating):
    """Five rows of 2 to 10 tokens, four at a time."""
    actor, in_flight = generating(max_rows=4), []
    decoding = Decoding(SamplingParams(use_greedy=True), 10, 0, (actor.tokenizer.eos_id,), actor.tokenizer.vocab_size)
    rows = [Sequence([5, 6 + number], torch.zeros(10, dtype=torch.float64)) for number in range(5)]

    class Ends(AfterAnyToken):
        """The n-th row ends after 2 n + 2 tokens."""

        def are_completed_by(self, prompt, generated):
            return len(generated) == 2 * (prompt[-1] - 6) + 2

    engine = Engine([actor.model], max_rows=4)
    engine.begin(shared_prompts(rows), decoding, Ends())
    assert not engine.has_few_left
    while not engine.is_done:
        if engine.step():
            in_flight.append((len(engine.micro_batches[0].running), engine.has_few_left))
    assert in_flight == [(4, False), (3, False), (2, True), (1, True), (0, True)]


@pytest.mark.parametrize(("room", "comes"), [(99, False), (100, True)])
def test_optimizer_states_come_back_beside_rollouts_if_there_is_room(generating, monkeypatch, room, comes):
    actor, calls = generating(max_rows=3), []
    actor.infer(batch_of(actor, ragged_prompts(3)))
    offload = SimpleNamespace(num_bytes_away=100, start_onload=lambda: calls.append("onload"))
    monkeypatch.setattr(actor.learner.placement, "copies", offload)
    monkeypatch.setattr(actor, "distributed_adam_offload_manager", offload)
    monkeypatch.setattr(sampler, "usable_memory", lambda device: room)
    actor.prefetch_adam_states(beside_rollouts=True)
    assert calls == ["onload"] * comes and actor.sampler.generator._engine.micro_batches[0]._cache is not None
    calls.clear()
    actor.prefetch_adam_states()
    assert calls == ["onload"] and actor.sampler.generator._engine.micro_batches[0]._cache is None


class EndsAtOddLengths(AfterAnyToken):
    """Ends a row after 1 to 9 tokens, which depends on its prompt."""

    def are_completed_by(self, prompt, generated):
        return len(generated) == sum(prompt) % 9 + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("page_size", "num_pages"),
    [(None, 2000), *exhaustive([(4, 2000)]), (4, 55)],
    ids=["whole rows", "pages", "few pages"],
)
def test_a_row_goes_on_behind_an_answer_as_if_it_had_begun_there(generating, monkeypatch, page_size, num_pages):
    """Conversations of up to four turns, four at a time; answers of 1 to 13 tokens come after 0 to 11 steps."""
    actor, dice = generating(max_rows=4), random.Random(1)
    ids = actor.tokenizer.eos_id, actor.tokenizer.vocab_size
    decoding, uniform_L = Decoding(SamplingParams(use_greedy=True), 9, 0, ids[:1], ids[1]), torch.zeros(9).double()
    prompts, num_turns = ragged_prompts(14), [1 + number % 4 for number in range(14)]
    answers = [[[dice.randint(1, 300) for _ in range(dice.randint(1, 13))] for _ in range(3)] for _ in prompts]
    engine, expected = Engine([actor.model], max_rows=1), []
    for prompt, of_prompt, number in zip(prompts, answers, num_turns, strict=True):
        for answer in [*of_prompt[: number - 1], []]:
            (row,) = engine.generate(shared_prompts([Sequence(prompt, uniform_L)]), decoding, EndsAtOddLengths())
            prompt = row.tokens + answer
        expected.append(prompt)

    num_prefilled, prefill = [], MicroBatch._prefill

    def counting(self, action, *args):
        num_prefilled.append(action.num_tokens)
        return prefill(self, action, *args)

    pace(monkeypatch, Pacing(page_size))
    monkeypatch.setattr(MicroBatch, "_prefill", counting)
    bytes_of_page = 4 * 2 * 4 * 2 * 16 * 4  # tokens, keys and values, layers, groups, channels, bytes
    monkeypatch.setattr(micro_batch_module, "usable_memory", lambda device: (num_pages + 1) * bytes_of_page)

    def new_row(index, turn):
        return lambda tokens: Sequence(
            tokens, uniform_L, index, turn, continuation=continuation() if turn < 3 else None
        )

    engine, found, due = Engine([actor.model], max_rows=4), {}, []
    rows = [new_row(index, 0)(prompt) for index, prompt in enumerate(prompts)]
    engine.begin(shared_prompts(rows), decoding, EndsAtOddLengths(), longest=120)
    engine._longest_seen = 120  # a KV cache that is not paged would otherwise grow later, and prefill its rows again
    for step in itertools.count():
        assert step < 1000
        for row in engine.step():
            found[row.index] = row.tokens
            if row.number + 1 < num_turns[row.index]:
                due.append((step + dice.randint(0, 11), row))
            elif row.continuation is not None:
                engine.finish(row)
        for when, row in [each for each in due if each[0] <= step]:
            due.remove((when, row))
            engine.resume(row, answers[row.index][row.number], new_row(row.index, row.number + 1))
        if engine.is_done:
            break
    assert [found[index] for index in range(14)] == expected
    schedule = engine.micro_batches[0]._scheduler
    assert schedule.blocks.num_free == engine.micro_batches[0]._cache.num_pages
    num_new = sum(len(prompt) - 1 for prompt in prompts) + sum(
        len(answer) for of_prompt, number in zip(answers, num_turns, strict=True) for answer in of_prompt[: number - 1]
    )
    assert (sum(num_prefilled) <= num_new) == (num_pages == 2000)  # equal prompts are prefilled once


# Logits that are NaN


@pytest.mark.parametrize("use_greedy", [False, *slow([True])])
def test_a_row_without_finite_logits_ends_the_run_with_its_prompt_and_token(generating, monkeypatch, use_greedy):
    actor = generating(max_rows=3)
    monkeypatch.setitem(actor._sampling_params, "use_greedy", use_greedy)
    prompts = [*ragged_prompts(6), actor.tokenizer.text_to_ids("one two three")]
    next_logits = MicroBatch._logits

    def spoiling(self, hidden_BH):
        logits_BV = next_logits(self, hidden_BH)
        for row, logits_V in zip(self.running, logits_BV, strict=True):
            if row.prompt == prompts[-1] and self.running.num_generated(row) == 4:
                logits_V[7] = torch.nan
        return logits_BV

    with monkeypatch.context() as patch:
        patch.setattr(MicroBatch, "_logits", spoiling)
        with pytest.raises(FloatingPointError, match=r"token 5 of a response to 'one two three' are NaN .*optim.lr"):
            actor.infer(batch_of(actor, prompts))
    assert actor.sampler.generator._engine.micro_batches[0]._cache is None  # its keys and values may be NaN
    assert len(responses_of(actor.infer(batch_of(actor, prompts)))[-1]) > 4


@pytest.mark.parametrize("backend", ["engine", "nemo"])
def test_weights_that_are_nan_end_the_run(generating, backend):
    actor = generating(backend)
    weight = actor.model.decoder.final_layernorm.weight
    values = weight.data.clone()
    try:
        weight.data[3] = torch.nan
        with pytest.raises(FloatingPointError, match=r"token 1 of a response to .* are NaN or infinite"):
            actor.infer(batch_of(actor, ragged_prompts(3)))
    finally:
        weight.data.copy_(values)


def test_a_row_that_is_done_or_elsewhere_is_not_broken_by_logits_of_its_place():
    decoding = Decoding(SamplingParams(), max_length=4, min_length=0, end_ids=(2,), num_tokens=9)
    rows = DeviceBatch(5, 20, decoding, torch.device("cpu"))
    rows.put_([0, 1, 2], [Sequence([3] * length, torch.zeros(4, dtype=torch.float64), 0) for length in (1, 2, 3)])
    advance_(torch.tensor([2, 5, 6, INVALID_TOKEN]), rows)
    advance_(torch.tensor([INVALID_TOKEN, INVALID_TOKEN, 7, INVALID_TOKEN]), rows)
    assert rows.is_invalid_R.tolist() == [False, True, False, False, False]
    assert rows.is_done_R.tolist() == [True, True, False, True, True]
    assert rows.position_R.tolist() == [1, 2, 4, 0, 0]  # the position of each row's newest token
    assert (rows.tokens_RT >= 0).all()
    rows.move_({0: 1}), rows.put_([1], [Sequence([4], torch.zeros(4, dtype=torch.float64), 0)])
    assert rows.is_invalid_R.tolist() == [True, False, False, False, False]


# The weights


def test_the_next_rollout_uses_the_weights_of_an_optimizer_step(tiny_nemo, generating):
    actor = load_actor(tiny_nemo, rs={"sampling_params.end_strings": []}, micro_batch_size=2, global_batch_size=4)
    prompts = ragged_prompts(6)

    def rollouts(backend):
        actor.sampler.generator = RolloutGenerator(actor, GenerationSettings(backend))
        actor.prepare_for_inference()
        found = responses_of(actor.infer(batch_of(actor, prompts)))
        actor.finish_inference()
        return found

    before = rollouts("engine")
    optimizer = torch.optim.AdamW(actor.parameters(), lr=0.05)
    tokens = torch.randint(1, 300, (4, 12), generator=torch.Generator().manual_seed(1))
    actor.prepare_for_training()
    actor.get_loss_and_metrics({"response_tokens": tokens, "mask": torch.ones(4, 11)}, forward_only=False)
    optimizer.step()
    assert rollouts("engine") == rollouts("nemo") != before


@pytest.mark.slow
def test_parameters_that_were_moved_or_replaced_are_found_within_a_phase(generating):
    actor = generating()
    prompts = ragged_prompts(4)
    before = responses_of(actor.infer(batch_of(actor, prompts)))
    linear = actor.model.decoder.layers[1].mlp.linear_fc2
    parameter, values = linear.weight, linear.weight.data
    addresses = addresses_of(actor)

    def rollouts():
        assert addresses_of(actor) != addresses
        ours, engine = responses_of(actor.infer(batch_of(actor, prompts))), actor.sampler.generator
        theirs = responses_of(generating("nemo").infer(batch_of(actor, prompts)))
        actor.sampler.generator = engine
        assert ours == theirs
        return ours

    try:
        parameter.data = -values
        moved = rollouts()
        linear.weight = torch.nn.Parameter(0.5 * values)
        replaced = rollouts()
    finally:
        parameter.data = values
        linear.weight = parameter
    assert moved != before != replaced != moved
    assert addresses_of(actor) == addresses


def test_norms_that_transformer_engine_has_fused_into_the_next_layer_are_read_from_there(tiny_nemo):
    actor = load_actor(tiny_nemo, rs={"sampling_params.end_strings": []})
    actor.prepare_for_inference()
    prompts = ragged_prompts(4)
    plain = responses_of(actor.infer(batch_of(actor, prompts)))
    for layer in actor.model.decoder.layers:
        for name, linear in (
            ("input_layernorm", layer.self_attention.linear_qkv), ("pre_mlp_layernorm", layer.mlp.linear_fc1)
        ):  # fmt: skip
            linear.layer_norm_weight = getattr(layer, name).weight
            del linear._parameters["bias"]
            linear.bias = torch.empty(0)
            setattr(layer, name, torch.nn.Identity())
    assert unsupported_by_engine(actor.model) is None
    assert responses_of(actor.infer(batch_of(actor, prompts))) == plain


def test_what_the_engine_does_not_know_goes_through_the_schedule_with_one_line(tiny_nemo, caplog):
    actor = load_actor(tiny_nemo, rs={"sampling_params.end_strings": []})
    actor.prepare_for_inference()
    prompts = ragged_prompts(3)
    expected = responses_of(actor.infer(batch_of(actor, prompts)))
    actor.finish_inference()
    actor.model.decoder.layers[2].post_norm = torch.nn.LayerNorm(64)
    assert unsupported_by_engine(actor.model) == "the parameter decoder.layers.2.post_norm.weight"
    actor.model.config.enable_autocast = True
    assert unsupported_by_engine(actor.model) == "mixed precision without model.megatron_amp_O2"
    actor.model.config.enable_autocast = False
    actor.prepare_for_inference()
    with caplog.at_level(logging.WARNING, "nemo_logger"):
        for _ in range(2):
            assert responses_of(actor.infer(batch_of(actor, prompts))) == expected
    assert actor.sampler.generator._engine.micro_batches[0]._cache is None
    assert sum("decoder.layers.2.post_norm.weight" in message for message in caplog.messages) == 1
