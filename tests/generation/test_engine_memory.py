"""How much memory the engine takes for keys and values, and what it does with too little."""

import logging
import weakref
from types import SimpleNamespace

import pytest
import torch

from nemo_aligner.errors import ConfigError
from nemo_aligner.generation import kv_cache, reserved_memory
from nemo_aligner.generation import micro_batch as micro_batch_module
from nemo_aligner.generation.cuda_graph import StepGraphs
from tests.support.engine import actor, batch_of, bytes_per_page, generating, ragged_prompts, responses_of
from tests.support.tiny import load_actor

__all__ = ["actor", "generating"]  # fixtures


@pytest.mark.exhaustive
def test_too_little_memory_lowers_the_rows_in_flight_and_says_so_once(generating, monkeypatch, caplog):
    prompts = ragged_prompts(9)
    expected = responses_of(generating().infer(batch_of(generating(), prompts)))
    actor = generating()
    actor.infer(batch_of(actor, prompts))
    page = bytes_per_page(actor)  # holds a row, a prompt, or what idle rows write
    for memory, num_rows in ((4 * page, 2), (0, 1)):
        actor.sampler.generator.release()
        monkeypatch.setattr(micro_batch_module, "usable_memory", lambda device, memory=memory: memory)
        caplog.clear()
        with caplog.at_level(logging.WARNING, "nemo_logger"):
            assert responses_of(actor.infer(batch_of(actor, prompts))) == expected
            assert responses_of(actor.infer(batch_of(actor, prompts))) == expected
        engine = actor.sampler.generator._engine
        assert engine.micro_batches[0]._scheduler.num_slots == num_rows
        assert sum(f"memory for {num_rows} of 9 concurrent" in message for message in caplog.messages) == 1


def segment(device, pool, total, allocated):
    return {"device": device, "segment_pool_id": pool, "total_size": total, "allocated_size": allocated}


def test_memory_that_captured_graphs_hold_is_not_usable(monkeypatch):
    segments = [
        segment(0, (0, 0), 1000, 400),
        segment(0, (0, 3), 100, 10),  # of graphs that still exist
        segment(0, (0, 2), 50, 0),  # of graphs that no longer exist
        segment(1, (0, 0), 7000, 0),
    ]
    assert kv_cache.cached_memory(segments, 0, {(0, 3)}) == 600 + 50
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (2000, 9000))
    monkeypatch.setattr("nemo_aligner.common.device.gpu_memory", lambda index: 9000)
    monkeypatch.setattr(torch.cuda, "memory_snapshot", lambda: segments)
    graphs = StepGraphs(lambda num_rows, chunk: None, reads=(), warm=set())
    graphs._pool = (0, 3)
    assert kv_cache.usable_memory(torch.device("cuda", 0)) == int(0.85 * 2650)
    del graphs
    assert kv_cache.usable_memory(torch.device("cuda", 0)) == int(0.85 * 2740)
    monkeypatch.setattr("nemo_aligner.common.device.gpu_memory", lambda index: 500)  # all that torch may take
    assert kv_cache.usable_memory(torch.device("cuda", 0)) == int(0.85 * 1240)


GIB, GPU = 2**30, torch.device("cuda", 0)


@pytest.fixture
def gpu(monkeypatch):
    """A GPU of 140 GiB. Set the GiB that torch uses, that it holds unused, and that other processes hold."""
    state = SimpleNamespace(used=10, unused=0, others=0, limit=140)

    def mem_get_info(index):
        return int((140 - 0.75 - state.used - state.unused - state.others) * GIB), 140 * GIB

    monkeypatch.setattr(torch.cuda, "mem_get_info", mem_get_info)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda index: (state.used + state.unused) * GIB)
    monkeypatch.setattr(torch.cuda, "memory_snapshot", lambda: [segment(0, (0, 0), state.unused * GIB, 0)])
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: setattr(state, "unused", 0))
    monkeypatch.setattr("nemo_aligner.common.device.gpu_memory", lambda index: state.limit * GIB)
    monkeypatch.setattr(reserved_memory, "_reserved", weakref.WeakKeyDictionary())
    return state


@pytest.mark.parametrize(
    ("reserved", "state", "available"),
    [
        (None, {}, 129.25),
        (20, {}, 109.25),
        (20, {"unused": 30}, 109.25),
        (20, {"others": 12}, 109.25),  # a part of what is reserved
        (20, {"others": 20}, 109.25),
        (20, {"others": 50}, 79.25),
        (20, {"limit": 70}, 60),  # the rest of the GPU is left to others anyway
        (125, {}, 4.25),
        (500, {}, 1),
        (500, {"others": 129}, 0.25),
    ],
)
def test_the_kv_cache_leaves_reserved_memory_free(gpu, reserved, state, available):
    vars(gpu).update(state)
    reserved_memory.reserve(owner := torch.nn.Identity(), reserved)
    assert kv_cache.usable_memory(GPU) == int(0.85 * available * GIB)
    del owner
    assert reserved_memory.unclaimed_bytes(0) == 0


def test_an_actor_reserves_memory_whatever_later_ones_do(gpu, tiny_nemo):
    with_setting = load_actor(tiny_nemo, rs={"memory": {"reserved_gib": 20}})
    reserved_memory.reserve(without := torch.nn.Identity(), None)
    assert reserved_memory.unclaimed_bytes(0) == 20 * GIB
    del with_setting, without


@pytest.mark.parametrize(("used", "expected"), [(80, 30), (100, 0), (120, 0)])
def test_unused_blocks_are_returned_only_if_they_occupy_reserved_memory(gpu, monkeypatch, used, expected):
    warnings = []
    monkeypatch.setattr(reserved_memory, "warn_once", warnings.append)
    gpu.used, gpu.unused = used, 30
    reserved_memory.reserve(owner := torch.nn.Identity(), 20)
    reserved_memory.vacate_reserved(GPU)
    assert gpu.unused == expected and len(warnings) == (used == 120)
    del owner


@pytest.mark.parametrize("value", ["20GiB", -1, float("inf"), float("nan")])
def test_reserved_memory_must_be_a_size(value):
    with pytest.raises(ConfigError, match="must be a number of GiB"):
        reserved_memory.reserve(torch.nn.Identity(), value)


@pytest.mark.exhaustive
def test_rows_that_memory_limits_stay_as_many_from_one_phase_to_the_next(generating, monkeypatch):
    """Graphs fit a cache of one size; they are dropped before memory is measured only if they have become useless."""
    actor, prompts = generating(), ragged_prompts(40)
    actor.infer(batch_of(actor, prompts))
    engine = actor.sampler.generator._engine
    page, found = bytes_per_page(actor), []
    for num_fitting in (20, 22, 20, 19, 21, 24, 40):

        def measured(device, num_fitting=num_fitting):
            found.append([engine.micro_batches[0]._graphs is not None])
            return (num_fitting + 1) * page

        actor.sampler.generator.release()
        monkeypatch.setattr(micro_batch_module, "usable_memory", measured)
        actor.infer(batch_of(actor, prompts))
        found[-1].append(engine.micro_batches[0]._cache.num_pages)
    assert found == [[True, number] for number in (20, 20, 20, 19, 19, 24, 40)]
    actor.sampler.generator.release()
    actor.infer(batch_of(actor, prompts[:3]))
    assert found[-1] == [False]


@pytest.mark.slow
def test_graphs_are_not_kept_for_a_cache_of_another_size_at_the_same_address(generating, monkeypatch):
    actor, prompts, memory = generating(), ragged_prompts(12), torch.zeros(2**22)

    def as_an_allocator_may(shape, dtype):
        return memory[: shape[0]].zero_()

    actor.infer(batch_of(actor, prompts))
    monkeypatch.setattr("nemo_aligner.generation.kv_cache.lazy_zeros", as_an_allocator_may)
    page, graphs = bytes_per_page(actor), []
    for num_pages in (10, 10, 9):
        actor.sampler.generator.release()
        monkeypatch.setattr(micro_batch_module, "usable_memory", lambda device, size=num_pages * page: size)
        actor.infer(batch_of(actor, prompts))
        graphs.append(actor.sampler.generator._engine.micro_batches[0]._graphs)
    assert graphs[0] is graphs[1] is not graphs[2]


class FakeMemory:
    """Has room for so many pages only, and records how many were asked for."""

    def __init__(self, num_pages: int):
        self.num_pages, self.asked = num_pages, []
        self.make = micro_batch_module.KVCache

    def __call__(self, *, num_pages, **more):
        self.asked.append(num_pages)
        if num_pages > self.num_pages:
            raise torch.OutOfMemoryError("as from an allocator")
        return self.make(num_pages=num_pages, **more)


@pytest.mark.slow
def test_rows_in_flight_are_halved_until_there_is_memory_for_them_and_one_line_says_so(generating, monkeypatch, caplog):
    prompts = ragged_prompts(9)
    expected = responses_of(generating().infer(batch_of(generating(), prompts)))
    actor, memory = generating(), FakeMemory(num_pages=4)
    monkeypatch.setattr(micro_batch_module, "KVCache", memory)
    with caplog.at_level(logging.WARNING, "nemo_logger"):
        assert responses_of(actor.infer(batch_of(actor, prompts))) == expected
        assert responses_of(actor.infer(batch_of(actor, prompts))) == expected
    assert memory.asked == [9 + 7, 8, 4]  # nine rows and seven prompts
    (warning,) = (message for message in caplog.messages if "concurrent sequences" in message)
    assert "3 of 9 concurrent sequences besides the prompts, so sampling takes up to about 3 times as many" in warning


@pytest.mark.slow
def test_too_little_memory_on_one_rank_lowers_the_rows_of_all(generating, monkeypatch):
    actor, memory = generating(), FakeMemory(num_pages=99)
    monkeypatch.setattr(micro_batch_module, "KVCache", memory)
    of_the_other_rank = iter([13, 0, 0, 1])  # its estimate of pages, then whether each allocation succeeded
    monkeypatch.setattr(
        micro_batch_module, "min_over_ranks", lambda number: min(number, next(of_the_other_rank, number))
    )
    actor.infer(batch_of(actor, ragged_prompts(9)))
    assert (
        actor.sampler.generator._engine.micro_batches[0]._cache.num_pages == 3 and next(of_the_other_rank, None) is None
    )


def test_memory_for_not_even_one_row_is_a_clear_error(generating, monkeypatch):
    actor = generating()
    monkeypatch.setattr(micro_batch_module, "KVCache", FakeMemory(num_pages=0))
    # 128 positions for the row and 64 for its prompt, 2 * 4 layers * 2 groups * 16 channels * 4 bytes each
    message = r"keys and values of a single row of 128 tokens and its prompt, 0 MiB; lower model\.rs\.length_params"
    with pytest.raises(torch.OutOfMemoryError, match=message):
        actor.infer(batch_of(actor, ragged_prompts(9)))


@pytest.mark.exhaustive
def test_memory_cut_for_few_long_rows_is_cut_anew_for_more_shorter_ones(generating, monkeypatch):
    actor, prompts, long_prompt = generating(), ragged_prompts(9), [5] * 150
    actor.infer(batch_of(actor, [long_prompt]))
    long_page = bytes_per_page(actor)
    expected = responses_of(actor.infer(batch_of(actor, prompts)))
    actor.sampler.generator.release()
    monkeypatch.setattr(micro_batch_module, "usable_memory", lambda device: 6 * long_page)
    found, caches = [], []
    for batch in ([long_prompt] * 6, prompts, prompts[:3], prompts):
        found.append(responses_of(actor.infer(batch_of(actor, batch))))
        caches.append(actor.sampler.generator._engine.micro_batches[0]._cache)
    assert [(cache.num_pages, cache.capacity) for cache in caches[:2]] == [(5, 256), (11, 128)]
    assert caches[1] is caches[2] is caches[3]
    assert found[1] == found[3] == expected and found[2] == expected[:3]


def test_keys_and_values_are_given_back_behind_inference(tiny_nemo):
    actor = load_actor(tiny_nemo)
    actor.prepare_for_inference()
    actor.infer(batch_of(actor, [[5, 6]]))
    engine = actor.sampler.generator._engine
    assert engine.micro_batches[0]._cache.num_bytes > 0
    actor.finish_inference()
    assert engine.micro_batches[0]._cache is None
