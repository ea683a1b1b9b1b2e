"""Values and failures that all ranks of a replica, or of the job, learn together.

A replica is the model-parallel group; its source rank acts for it.
"""

import threading
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any

import torch
from megatron.core import parallel_state

from nemo_aligner.common.log import log
from nemo_aligner.distributed.collectives import of_all_ranks
from nemo_aligner.errors import ConfigError, RewardError, one_line

PATIENCE_S = 20


class FutureResult(ABC):
    """A value that is being computed asynchronously."""

    @abstractmethod
    def result(self) -> Any:
        """Wait for the value. Subclasses document whether this is a collective call."""


def get_model_parallel_src_rank() -> int:
    """Global rank of this replica's source rank, the lowest one in it."""
    return min(torch.distributed.get_process_group_ranks(parallel_state.get_model_parallel_group()))


def is_replica_source() -> bool:
    """Whether this rank is the source rank of its replica. A process outside a job is its own."""
    return not parallel_state.is_initialized() or torch.distributed.get_rank() == get_model_parallel_src_rank()


def share_from_source(compute: Callable[[], Any]) -> Any:
    """Call `compute` on the replica's source rank and return its (picklable) value on every rank of the replica.

    Collective over the model-parallel group. If `compute` raises, every rank raises `RewardError` with the same
    message, so that none hangs; on the source rank it is chained to the original exception.
    """
    outcome, error = [None], None
    if is_replica_source():
        try:
            outcome = [(compute(), None)]
        except (Exception, SystemExit) as caught:
            error = caught
            if not isinstance(caught, RewardError):
                error = RewardError(one_line(f"{type(caught).__name__}: {caught}"))
                error.__cause__ = caught
            outcome = [(None, str(error))]
    if parallel_state.is_initialized() and (group := parallel_state.get_model_parallel_group()).size() > 1:
        torch.distributed.broadcast_object_list(outcome, src=get_model_parallel_src_rank(), group=group)
    value, message = outcome[0]
    if message is not None:
        raise error or RewardError(message)
    return value


def fail_on_all_ranks(compute: Callable[[], Any], kind: type[Exception] = RewardError, *others: type[Exception]) -> Any:
    """The value of `compute` on this rank; if it raises an error of one of these kinds on any rank, every rank does.

    Collective over all ranks, after any collectives in `compute`. Ranks that did not fail raise the error of the first
    rank that did.
    """
    value = failure = own = None
    kinds = (kind, *others)
    try:
        value = compute()
    except kinds as error:
        failure, own = error, (next(each for each in kinds if isinstance(error, each)), str(error))
    reports: list[Any] = [None] * torch.distributed.get_world_size()
    torch.distributed.all_gather_object(reports, own)
    for first_kind, message in filter(None, reports):
        raise failure or first_kind(message)
    return value


def check_same_within_replica(rows: Iterable[torch.Tensor], name: str) -> None:
    """Raise ValueError on all ranks of the replica unless they have the same `rows`, which are on the CPU. Collective.

    Args:
        name: what the error calls the rows, in the plural.
    """
    group = parallel_state.get_model_parallel_group()
    if group.size() == 1:
        return
    checksums = [zlib.crc32(row.contiguous().numpy()) for row in rows]
    if any(each != checksums for each in of_all_ranks(checksums, group)):
        raise ValueError(
            f"the ranks {torch.distributed.get_process_group_ranks(group)} hold one model together, but have got "
            f"different {name}; split the data by megatron-core's parallel_state.get_data_parallel_rank() and "
            "get_data_parallel_world_size(), and shuffle it with the same seed on all ranks"
        )


def wait_for_all_ranks(method: str) -> None:
    """Wait until all ranks have called this `method`, and say why if that takes long. Scripts often save on one."""
    if world_size() == 1:
        return
    advice = f"{method} is waiting for the other ranks; all ranks must call it, not only the first"
    reminder = threading.Timer(PATIENCE_S, log.warning, [advice])
    reminder.start()
    try:
        # A barrier of all ranks would pair with the one at which a script's other ranks wait for the first.
        for group in (parallel_state.get_model_parallel_group(), parallel_state.get_data_parallel_group()):
            if group.size() > 1:
                torch.distributed.barrier(group)
    except RuntimeError as error:  # another rank has ended
        error.add_note(advice)
        raise
    finally:
        reminder.cancel()


def world_size() -> int:
    """1 for a process outside a job."""
    return torch.distributed.get_world_size() if torch.distributed.is_initialized() else 1


def from_first_process(compute: Callable[[], Any]) -> Any:
    """The value of `compute` on rank 0, or its ConfigError, on every rank. Collective if there are several."""
    if world_size() == 1:
        return compute()
    value = [fail_on_all_ranks(lambda: compute() if torch.distributed.get_rank() == 0 else None, ConfigError)]
    torch.distributed.broadcast_object_list(value, src=0)
    return value[0]
