"""The GPU's scheduling path on a CPU: the same tokens as the plain path, and device work that follows turns."""

from collections import Counter

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.sampling.simulated_gpu import Device, accepted, simulate_phase, simulated_gpu
from nemo_aligner.common import tensors
from nemo_aligner.generation import micro_batch, sampling, scheduler
from nemo_aligner.generation.device_batch import draw
from nemo_aligner.generation.engine import Engine
from nemo_aligner.generation.kv_cache import USABLE_SHARE
from nemo_aligner.generation.micro_batch import MicroBatch
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.pacing import Pacing, concurrent_sequences
from nemo_aligner.generation.rollouts import RolloutGenerator
from nemo_aligner.generation.sampling import SamplingParams
from nemo_aligner.generation.scheduler import Scheduler
from nemo_aligner.generation.sequence import Decoding, Sequence, shared_prompts
from nemo_aligner.generation.settings import GenerationSettings
from nemo_aligner.generation.speculation import Speculation
from tests.support import by_need
from tests.support.engine import NO_STOP_STRINGS, ragged_prompts
from tests.support.pacing import pace
from tests.support.tiers import exhaustive
from tests.support.tiny import load_actor, prompts_of

PAGE_BYTES = 4 * 2 * 4 * 2 * 16 * 4  # tokens, keys and values, layers, groups, channels, bytes


@pytest.fixture(scope="module")
def actor(tiny_nemo):
    rs = {
        "length_params.max_length": 40, "length_params.min_length": 2, "sampling_params.use_greedy": False,
        "sampling_params.end_strings": ["a", "b1", "th"],
    }  # fmt: skip
    actor = load_actor(tiny_nemo, rs=rs, micro_batch_size=2, global_batch_size=4)
    actor.prepare_for_inference()
    return actor


def with_new_engine(actor, max_rows, seed=3, **settings):
    actor.sampler.generator = RolloutGenerator(actor, GenerationSettings("engine", max_rows, **settings))
    actor.seed_sampling(seed)
    return actor


def sampled(actor, max_rows):
    # Batches of other sizes round differently on some CPUs. With this seed, no draw is within 9e-6 of another token.
    (rollouts,) = with_new_engine(actor, max_rows, seed=113).roll_out([prompts_of(ragged_prompts(12))], 3)
    return [(each.response.tolist(), each.is_end) for each in rollouts], [each.logprob for each in rollouts]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("max_rows", "num_pages", "steps"), [(9, 45, 4), *exhaustive([(None, 2000, 4), (7, 2000, 3), (9, 45, 1)])]
)
def test_tokens_equal_those_of_the_plain_path(actor, monkeypatch, max_rows, num_pages, steps):
    expected, logprobs = sampled(actor, 256)
    assert {is_end for _, is_end in expected} == {False, True}
    preempted, preempt = [], Scheduler.preempt
    pace(monkeypatch, steps_per_turn=steps)
    monkeypatch.setattr(Scheduler, "preempt", lambda *args, **more: preempted.append(preempt(*args, **more)))
    monkeypatch.setattr(micro_batch, "usable_memory", lambda device: (num_pages + 1) * PAGE_BYTES)
    monkeypatch.setattr(scheduler, "MAX_TOKENS_PER_PREFILL", 23)
    monkeypatch.setattr(tensors, "_COPIED_BYTES", PAGE_BYTES)
    found, found_logprobs = sampled(actor, max_rows)
    assert found == expected and bool(preempted) == (num_pages < 100)
    assert found_logprobs == pytest.approx(logprobs, rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_surplus_samples_do_not_change_the_accepted_responses(actor, monkeypatch, device):
    def sample(**settings):
        return by_need.by_need(by_need.phase_of(with_new_engine(actor, 128, **settings), by_need.SlowReward()), prompts)

    prompts = prompts_of(ragged_prompts(6))
    with monkeypatch.context() as frugal:
        frugal.setattr(Need, "run_ahead", lambda *args: pytest.fail("speculated"))
        plain = sample(speculative_samples=False)
    if device == "gpu":
        pace(monkeypatch)
    speculated = sample()
    assert by_need.accepted(speculated) == by_need.accepted(plain) != {}
    assert len(plain) <= len(speculated)
    assert (len(speculated) == len(prompts) * by_need.MAX_ROLLOUTS) == (device == "gpu")


@pytest.mark.parametrize(("num_prompts", "expected"), [(1, 12), (3, 4), (16, 2)])
def test_a_cpu_starts_surplus_samples_only_to_fill_a_small_batch(num_prompts, expected):
    needs = [Need(1, 32) for _ in range(num_prompts)]
    for need in needs:
        need.begin(lambda number: number)
    Speculation().begin(needs, break_even_batch=500, cheap_batch=Pacing().cheap_batch)
    assert {len(need.rows) for need in needs} == {expected}


class Counting(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.operations = Counter()

    def __torch_dispatch__(self, operation, types, args=(), kwargs=None):
        self.operations[operation] += 1
        return operation(*args, **(kwargs or {}))


def most_operations_per_turn(actor, num_at_once):
    """In the turns in which half of the sequences end, the others move and as many start."""
    lengths = [4, 24] * num_at_once
    sequences = [Sequence([5] * 7, torch.zeros(24).double(), max_length=length) for length in lengths]
    engine, counts = Engine([actor.model], num_at_once), []
    engine.begin(shared_prompts(sequences), Decoding(SamplingParams(), 24, 0, (0,), 300), NO_STOP_STRINGS)
    while not engine.is_done:
        with Counting() as counting:
            engine.step()
        counts.append(counting.operations.total())
    assert [len(each.generated) for each in sequences] == lengths
    return max(counts)


def test_device_operations_per_turn_do_not_grow_with_the_sequences_that_start_or_end(actor, monkeypatch):
    pace(monkeypatch)
    monkeypatch.setattr(
        MicroBatch, "_step", lambda self, rows, chunk: micro_batch.advance_(torch.ones(rows).long(), self._batch)
    )
    monkeypatch.setattr(MicroBatch, "_prefill", lambda *args: None)
    assert most_operations_per_turn(actor, 8) == most_operations_per_turn(actor, 256)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("num_prompts", "most", "pass_rate", "bound"),
    [(128, 4, 0.3, 1.05), (64, 32, 0.03, 1.05), (64, 32, 0.5, 0.5)],
)
def test_adaptive_sampling_takes_less_simulated_time_than_sampling_everything(
    tmp_path, num_prompts, most, pass_rate, bound
):
    from benchmarks.sampling.scheduling import prompts, tiny_actor

    actor, rates, seconds, numbers = tiny_actor(tmp_path, []), dict.fromkeys(prompts(num_prompts), pass_rate), {}, {}
    for num_wanted in (1, most):
        with simulated_gpu(device := Device(), actor.tokenizer.eos_id, [5]):
            for phase in range(3):
                actor.seed_sampling(phase)
                scored = simulate_phase(actor, device, rates, num_wanted, most)
        seconds[num_wanted] = device.clock_s
        numbers[num_wanted] = [[each.number for each in accepted(scored[prompt], 1)] for prompt in rates]
    assert numbers[1] == numbers[most] and seconds[1] <= bound * seconds[most]


@pytest.mark.parametrize(
    ("bytes_per_position", "length", "num_logits", "expected"),
    [(40_960, 768, 49_152, 2048), (131_072, 768, 128_256, 1024), (131_072, 16_384, 128_256, 512)],
)
def test_concurrency_follows_the_memory(bytes_per_position, length, num_logits, expected):
    assert concurrent_sequences(100 * 2**30, bytes_per_position * length, num_logits) == expected


def test_the_logits_of_all_sequences_fit_beside_the_kv_cache():
    free = 2 * 2**30
    num_rows = concurrent_sequences(int(USABLE_SHARE * free), 2**26, 256_000)
    assert num_rows >= 64 and num_rows * 256_000 * (2 + 4) <= (1 - USABLE_SHARE) * free


def test_top_p_filters_a_bounded_number_of_logits_at_a_time(monkeypatch):
    sizes, keep_top_p = [], sampling.keep_top_p
    logits, uniform = torch.randn(7, 300), torch.rand(7, dtype=torch.float64)
    expected = sampling.sample(logits, None, SamplingParams(top_p=0.9), uniform)
    monkeypatch.setattr(sampling, "_NUMBERS_AT_ONCE", 900)
    monkeypatch.setattr(sampling, "keep_top_p", lambda x, p: sizes.append(len(x)) or keep_top_p(x, p))
    decoding, is_end = Decoding(SamplingParams(top_p=0.9), 1, 0, (), 300), torch.zeros(300, dtype=torch.bool)
    drawn = draw(logits, torch.zeros(7, dtype=torch.int64), None, uniform[:, None], decoding, is_end)
    assert torch.equal(drawn, expected)
    assert sizes == [3, 3, 1]
