"""Gloo groups of one rank start no polling threads, and still work independently."""

import psutil
import pytest
import torch
import torch.distributed as dist

from tests.support.cluster import wait_until
from tests.support.launch import run_ranks


def num_polling_threads() -> int:
    return sum(psutil.Process(thread.id).name() == "gloo_tcp_loop" for thread in psutil.Process().threads())


def use_groups(rank):
    # A thread names itself only when it first runs, which takes a while on a busy machine.
    wait_until(num_polling_threads)
    before, size = num_polling_threads(), dist.get_world_size()
    first, second = ([dist.new_group([each]) for each in range(size)][rank] for _ in range(2))
    dist.barrier()
    num_added = num_polling_threads() - before
    dist.destroy_process_group(first)
    own, total = torch.tensor([rank + 1]), torch.tensor([rank + 1])
    dist.all_reduce(own, group=second)
    dist.all_reduce(total)
    return before, num_added, own.item(), total.item()


@pytest.mark.parametrize(("size", "expected"), [(1, [(1, 0, 1, 1)]), (2, [(1, 0, 1, 3), (1, 0, 2, 3)])])
def test_groups_of_one_rank_share_the_thread_of_the_default_group(size, expected):
    assert run_ranks(use_groups, size) == expected
