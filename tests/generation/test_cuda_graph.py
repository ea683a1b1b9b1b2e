"""When a step is run, captured and replayed; tests/gpu/test_engine.py tests this on a GPU."""

import logging
import weakref
from typing import ClassVar

import pytest
import torch
from megatron.core import parallel_state

from nemo_aligner.generation import cuda_graph
from nemo_aligner.generation.cuda_graph import StepGraphs, graph_size, pools_in_use
from tests.support.launch import run_ranks


class Graph:
    """A stand-in for `torch.cuda.CUDAGraph` that records what happens to it in `events`."""

    events: ClassVar[list[str]] = []

    def __init__(self):
        self.name = f"graph {len({event for event in self.events if event.endswith('begins')}) + 1}"

    def capture_begin(self, *pool, capture_error_mode):
        self.events.append(f"{self.name}, pool {pool}, begins")

    def capture_end(self):
        self.events.append(f"{self.name} ends")

    def pool(self):
        return 7

    def replay(self):
        self.events.append(f"{self.name} replayed")


@pytest.fixture
def events(monkeypatch):
    Graph.events = []
    monkeypatch.setattr(torch.cuda, "CUDAGraph", Graph)
    monkeypatch.setattr(cuda_graph, "free_gpu_memory", lambda index: 2**40)
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: Graph.events.append("cache emptied"))
    return Graph.events


def test_a_size_is_run_once_then_captured_then_replayed(events):
    graphs = StepGraphs(lambda num_rows, chunk: events.append(f"step of {num_rows}"), reads=(1, 2), warm=set())
    for num_rows in (8, 8, 4, 8, 4):
        graphs.run(num_rows, 0)
    assert events == [
        "step of 8",
        "graph 1, pool (), begins", "step of 8", "graph 1 ends", "graph 1 replayed",
        "step of 4",
        "graph 1 replayed",
        "graph 2, pool (7,), begins", "step of 4", "graph 2 ends", "graph 2 replayed",
    ]  # fmt: skip
    assert graphs.are_valid_for((1, 2)) and not graphs.are_valid_for((1, 3))


def test_a_larger_batch_starts_a_new_pool_that_smaller_ones_share(events):
    graphs = StepGraphs(lambda num_rows, chunk: None, reads=(), warm={(4, 0), (8, 0), (8, 1)})
    for size in ((4, 0), (8, 0), (8, 1), (4, 0), (8, 0), (4, 0)):
        graphs.run(*size)
    pools = [event.split(", ")[1] for event in events if event.endswith("begins")]
    assert pools == ["pool ()", "pool ()", "pool (7,)", "pool (7,)"]


def test_what_cannot_be_captured_is_run_one_kernel_at_a_time_and_said_once(events, caplog):
    def step(num_rows, chunk):
        events.append("step")
        if "begins" in events[-2:][0]:
            raise RuntimeError("operation not permitted when stream is capturing")

    graphs = StepGraphs(step, reads=(), warm=set())
    with caplog.at_level(logging.WARNING, "nemo_logger"):
        for num_rows in (4, 4, 4, 8, 8):
            graphs.run(num_rows, 0)
    assert events == [
        "step", "graph 1, pool (), begins", "step", "graph 1 ends", "step", "step", "step", "step"
    ]  # fmt: skip
    assert sum("no CUDA graphs" in message for message in caplog.messages) == 1
    assert not graphs.are_valid_for(())  # the next phase tries again


def capture_on_rank(rank: int) -> tuple[list[str], bool]:
    parallel_state.initialize_model_parallel(tensor_model_parallel_size=2)
    torch.cuda.CUDAGraph, cuda_graph.free_gpu_memory = Graph, lambda index: 2**40

    def step(num_rows, chunk):
        if rank == 1 and Graph.events[-1].endswith("begins"):
            raise RuntimeError("out of memory")
        Graph.events.append("step")

    graphs = StepGraphs(step, reads=(), warm={(4, 0), (8, 0)})
    graphs.run(4, 0), graphs.run(8, 0)
    return Graph.events, graphs.are_valid_for(())


def test_a_failed_capture_on_one_rank_makes_all_ranks_run_eagerly():
    for events, are_valid in run_ranks(capture_on_rank, 2):
        assert events[-3:] == ["graph 1 ends", "step", "step"] and not are_valid


def test_a_full_gpu_gets_room_for_a_capture(events, monkeypatch):
    monkeypatch.setattr(cuda_graph, "free_gpu_memory", lambda index: 2**20)
    StepGraphs(lambda num_rows, chunk: None, reads=(), warm={(4, 0)}).run(4, 0)
    assert events[:2] == ["cache emptied", "graph 1, pool (), begins"]


def test_what_ran_before_memory_moved_is_captured_at_once(events):
    warm = set()
    for reads in ((1,), (2,)):
        graphs = StepGraphs(lambda num_rows, chunk: events.append(f"step of {num_rows}"), reads, warm)
        graphs.run(4, 0)
    assert events == ["step of 4", "graph 1, pool (), begins", "step of 4", "graph 1 ends", "graph 1 replayed"]


def test_the_pool_of_graphs_is_in_use_as_long_as_they_are_there(events):
    graphs = StepGraphs(lambda num_rows, chunk: None, reads=(), warm=set())
    graphs.run(4, 0)
    assert pools_in_use() == set()
    graphs.run(4, 0)
    assert pools_in_use() == {7}
    del graphs
    assert pools_in_use() == set()


def test_few_sizes_cover_all_numbers_of_rows():
    assert [graph_size(n, 256) for n in (1, 2, 3, 4, 9, 64, 65, 256, 257)] == [1, 2, 4, 4, 16, 64, 128, 256, 320]
    assert [graph_size(n, 8192) for n in (33, 65, 257)] == [48, 80, 272]
    assert len({graph_size(n, 256) for n in range(1, 257)}) <= 10
    for max_length in (256, 8192):
        sizes = {n: graph_size(n, max_length) for n in range(1, 600)}
        assert all(n <= size < 2 * n and size not in (400, 416, 448) for n, size in sizes.items())


def test_graphs_go_before_the_process_groups_whose_collectives_they_may_have_captured(events):
    torch.distributed.init_process_group("gloo", rank=0, world_size=1, store=torch.distributed.HashStore())
    graphs = StepGraphs(lambda num_rows, chunk: None, reads=(), warm={(4, 0)})
    graphs.run(4, 0)
    captured = weakref.ref(graphs._graphs[4, 0])
    torch.distributed.destroy_process_group()
    assert captured() is None and not graphs.are_valid_for(())
