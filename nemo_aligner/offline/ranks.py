"""The processes of an offline job: several for a local model, one for everything else."""

from collections.abc import Callable
from typing import Any

import torch
from megatron.core import parallel_state

from nemo_aligner.compat import cpu
from nemo_aligner.distributed.agreement import fail_on_all_ranks
from nemo_aligner.errors import ConfigError


def world_size() -> int:
    return torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1


def from_first_process(compute: Callable[[], Any]) -> Any:
    """The value of `compute` on rank 0, or its ConfigError, on every rank. Collective if there are several."""
    if world_size() == 1:
        return compute()
    value = [fail_on_all_ranks(lambda: compute() if torch.distributed.get_rank() == 0 else None, ConfigError)]
    torch.distributed.broadcast_object_list(value, src=0)
    return value[0]


def work_alone() -> None:
    """Give this process the groups of a single-process job, which the rollout phase needs. Opens no GPU."""
    if world_size() > 1:
        parallel_state.destroy_model_parallel()
        torch.distributed.destroy_process_group()
    if not torch.cuda.is_initialized():  # a local server may need all of the GPU's memory
        cpu.enable()
    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    if not parallel_state.is_initialized():
        parallel_state.initialize_model_parallel()
