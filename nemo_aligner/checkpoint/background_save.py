"""Asynchronous checkpoint writes.

Training blocks only while the state is copied to host memory, or until it is written where a copy does not fit there. A
thread on each rank writes and syncs its shard; once all ranks are done, a thread on rank 0 completes the checkpoint and
renames it to its final path. Threads call no collectives. An optimizer's state that is offloaded is written from where
it is, and is not offloaded again before that is done.
"""

import contextlib
import functools
import gc
import io
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import torch
from megatron.core.dist_checkpointing.core import CheckpointingConfig, save_config
from megatron.core.dist_checkpointing.dict_utils import dict_list_map_inplace, nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensor, is_main_replica
from megatron.core.dist_checkpointing.state_dict_transformation import save_preprocess
from megatron.core.dist_checkpointing.strategies.async_utils import AsyncRequest, DistributedAsyncCaller
from megatron.core.dist_checkpointing.strategies.common import COMMON_STATE_FNAME
from megatron.core.dist_checkpointing.strategies.fully_parallel import FullyParallelSaveStrategyWrapper
from megatron.core.parallel_state import get_data_parallel_world_size
from nemo.utils.callbacks import NeMoModelCheckpoint
from nemo.utils.get_rank import is_global_rank_zero
from pytorch_lightning.plugins.io.wrapper import _WrappingCheckpointIO

from nemo_aligner.checkpoint.model_part import link_or_copy, share_model
from nemo_aligner.checkpoint.room import stored_bytes
from nemo_aligner.common.tensors import round_up
from nemo_aligner.compat.megatron.checkpoint_writer import raise_on_all_ranks
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.optim.gradients import learner_of
from nemo_aligner.optim.host_buffer import ALIGNMENT, HostMemory, host_memory, is_pinned_copy
from nemo_aligner.optim.offload import OptimizerOffload

# The file of a checkpoint that is written last.
LAST_FILE = "metadata.json"
# Folder of incomplete checkpoints, next to the final ones. Once they are complete, it also holds the list of obsolete
# checkpoints, and then those checkpoints themselves.
PARTIAL = ".partial"
_OBSOLETE = ".obsolete"
_USABLE_SHARE = 0.9  # of the host's memory; the rest is for all else that runs there


class BackgroundSave:
    """Saves one checkpoint at a time. Methods are collective over all ranks and must be called on the main thread.

    Attributes:
        is_pending: a save has begun, and is not complete.
    """

    def __init__(self, trainer, best_can_resume: bool = True):
        """`best_can_resume`: False leaves the optimizer's state out of the best checkpoints, where there is a last."""
        self.trainer, self.best_can_resume, self.is_pending = trainer, best_can_resume, False
        self._memory = HostMemory()
        self._caller = DistributedAsyncCaller()
        self._failure: Exception | None = None
        self._steps: Iterator[bool] = iter(())

    @functools.cached_property
    def has_room_for_copy(self) -> bool:
        """Whether the host has memory for a copy of the state. Otherwise a save reads the state while it writes."""
        model = self.trainer.lightning_module
        needed = _num_bytes_copied(model) + num_bytes_offloaded(model)
        has_room = needed * self.trainer.num_devices <= _USABLE_SHARE * host_memory()
        return over_ranks("MIN", int(has_room)) == 1

    def get_memory_ready(self) -> None:
        """Start allocating host memory for the current state, so that the first save need not."""
        if self.has_room_for_copy:
            self._memory.begin_to_grow(_num_bytes_copied(self.trainer.lightning_module))

    def start(
        self, folders: list[Path], obsolete: list[Path], weights_only: bool, copies: bool,
        check_size: Callable[[int], None],
    ) -> None:  # fmt: skip
        """Start writing the state, or a copy of it if `copies`. The previous save must have ended.

        Args:
            folders: final paths of the checkpoint, all with the same parent; they share their files.
            obsolete: checkpoints to remove once it is complete.
            check_size: gets the checkpoint's bytes before anything is written, and raises OSError on every rank to
                cancel the save.

        Raises:
            OSError: on every rank, if the disk is too full for it.
        """
        partial = folders[0].parent / PARTIAL
        parts = [partial / folder.name for folder in folders]
        failure = None
        if is_global_rank_zero():
            try:
                if partial.exists():
                    settle(partial)  # left over from an interrupted save
                parts[0].mkdir(parents=True)
            except OSError as error:
                failure = error
        raise_on_all_ranks(failure)

        def check_room(checkpoint: dict) -> None:
            try:
                check_size(stored_bytes(checkpoint))
            except OSError:
                if is_global_rank_zero():
                    shutil.rmtree(partial, ignore_errors=True)
                raise

        strategy, memory = self.trainer.strategy, self._memory if copies else None
        usual, host = strategy.checkpoint_io, _HostCheckpointIO(strategy.unwrapped_checkpoint_io, memory, check_room)
        strategy.checkpoint_io = host
        gc.disable()  # a collection over all the objects that NeMo imports can take longer than the copy
        try:
            self.trainer.save_checkpoint(f"{parts[0]}{NeMoModelCheckpoint.FILE_EXTENSION}", weights_only)
        finally:
            gc.enable()
            strategy.checkpoint_io = usual
        self._steps = self._write_and_complete(host, parts, obsolete)
        self.is_pending = next(self._steps)

    def advance(self, wait: bool = False) -> None:
        """Advance the save as far as possible without blocking, or to completion if `wait`.

        Raises:
            OSError: on every rank, if any rank could not write; this ends the save.
        """
        while self.is_pending and self._caller.is_current_async_call_done(blocking=wait):
            self.is_pending = False  # in case the next step raises
            self.is_pending = next(self._steps, False)

    def _write_and_complete(self, host: "_HostCheckpointIO", parts: list[Path], obsolete: list[Path]) -> Iterator[bool]:
        """Resumed after each `yield` once the threads of all ranks have finished their tasks."""
        try:
            offload = _saved_offload(self.trainer.lightning_module)
            self._in_thread(host.write if offload is None else offload.reading(host.write))
            yield True
            raise_on_all_ranks(self._failure)
            host.gather()
            if is_global_rank_zero():
                self._in_thread(lambda: _complete(host, parts, obsolete, self.best_can_resume))
            yield True
            raise_on_all_ranks(self._failure)
        except OSError:
            if is_global_rank_zero():
                with contextlib.suppress(OSError):  # the next save retries, and raises on failure
                    settle(parts[0].parent)
            raise

    def _in_thread(self, function: Callable[[], None]) -> None:
        self._failure = None
        self._caller.schedule_async_call(self._call, (function,))

    def _call(self, function: Callable[[], None]) -> None:
        try:
            function()
        except Exception as error:
            self._failure = error


class _HostCheckpointIO(_WrappingCheckpointIO):
    """Replaces NeMo's checkpoint IO for one save: copies the state, given memory, and defers the write to `write`.

    Attributes:
        config: contents of the checkpoint's last file.
    """

    def __init__(self, checkpoint_io, memory: "HostMemory | None", check_room: Callable[[dict], None]):
        super().__init__(checkpoint_io)
        if memory is not None:
            memory.rewind()
        self._memory, self._check_room = memory, check_room
        self._common: bytes | None = None
        self._request = AsyncRequest(None, (), [])

    def save_checkpoint(self, checkpoint: dict, path: str | Path, storage_options=None) -> None:
        self._check_room(checkpoint)
        self._folder = Path(path)
        strategy = self.checkpoint_io.save_sharded_strategy
        self.config = CheckpointingConfig(strategy.backend, strategy.version)
        sharded, common = save_preprocess(checkpoint)
        if isinstance(strategy, FullyParallelSaveStrategyWrapper):
            strategy.apply_saving_parallelization(sharded)
            strategy = strategy.base_strategy
        self._request = strategy.async_save(dict_list_map_inplace(self._to_host, sharded), self._folder)
        if is_global_rank_zero():
            serialized = io.BytesIO()
            torch.save(common, serialized)
            self._common = serialized.getvalue()

    def _to_host(self, value):
        is_saved_here = (
            isinstance(value, ShardedTensor) and value.data is not None and is_main_replica(value.replica_id)
        )
        if self._memory is None or not is_saved_here or is_pinned_copy(value.data):
            return value
        state = value.data.detach()
        value.data = self._memory.take(state.shape, state.dtype).copy_(state, non_blocking=True)
        return value

    def write(self) -> None:
        """Write and sync this rank's shard. Local; `gather` reports failures to write tensors."""
        if self._common is not None:
            with open(self._folder / COMMON_STATE_FNAME, "wb") as file:
                file.write(self._common)
                os.fsync(file.fileno())
        if self._request.async_fn is not None:
            self._request.async_fn(*self._request.async_fn_args)

    def gather(self) -> None:
        """Gather on rank 0 what each rank has written. Collective over all ranks.

        Raises:
            OSError: on every rank, if any rank could not write.
        """
        for finalization in self._request.finalize_fns:
            finalization.gather()

    def finish(self) -> None:
        """Write the checkpoint metadata. On rank 0 only."""
        for finalization in self._request.finalize_fns:
            finalization.finish()


def _num_bytes_of_state(ptl_model) -> int:
    """Estimate of the bytes that this rank writes, including its share of the state replicated over DP ranks."""
    chunks = ptl_model.get_model_module_list()
    weights = [parameter for chunk in chunks for parameter in chunk.parameters()]
    if ptl_model.use_peft:
        weights = [parameter for parameter in weights if parameter.requires_grad]
    if ptl_model.with_distributed_adam:
        shared, own = weights, list(learner_of(ptl_model).kind.state_tensors())
    else:
        shared, own = [*weights, *nested_values(dict(learner_of(ptl_model).kind.optimizer.state))], []
    return sum(map(_num_bytes, own)) + sum(map(_num_bytes, shared)) // get_data_parallel_world_size()


def _num_bytes_copied(ptl_model) -> int:
    return _num_bytes_of_state(ptl_model) - (num_bytes_offloaded(ptl_model) if _saved_offload(ptl_model) else 0)


def _saved_offload(ptl_model) -> OptimizerOffload | None:
    return learner_of(ptl_model).saved_offload


def num_bytes_offloaded(ptl_model) -> int:
    """Bytes of this rank's optimizer state that are kept on the host while rollouts are generated."""
    return sum(map(_num_bytes, learner_of(ptl_model).kind.state_tensors()))


def _num_bytes(value) -> int:
    return round_up(value.nbytes, ALIGNMENT) if isinstance(value, torch.Tensor) and value.ndim > 0 else 0


def is_complete(path: Path) -> bool:
    """Whether the checkpoint folder was written completely."""
    return (path / LAST_FILE).is_file() and not NeMoModelCheckpoint.is_checkpoint_unfinished(path)


def complete_in(partial: Path) -> list[Path]:
    """Checkpoints that a save had completed but not yet renamed to their final paths."""
    return list(partial.glob("[!.]*")) if (partial / _OBSOLETE).exists() else []


def settle(partial: Path) -> None:
    """Rename complete checkpoints to their final paths, remove those they replace, and delete all else in `partial`.

    Safe to interrupt: nothing is lost, and the next call continues.
    """
    complete = complete_in(partial)
    places = [partial.parent / path.name for path in complete]
    obsolete = [partial.parent / name for name in (partial / _OBSOLETE).read_text().splitlines()] if complete else []
    for path in (*places, *obsolete):
        if path.exists():
            path.rename(partial / f"{_OBSOLETE}-{path.name}")
    for path, place in zip(complete, places, strict=True):
        path.rename(place)
    if (partial / _OBSOLETE).exists():  # otherwise nothing was renamed, and on a full disk even a sync can fail
        _sync_folder(partial.parent)
    shutil.rmtree(partial, ignore_errors=True)  # files still held by a network file system go next time


def bytes_left_over(folder: Path) -> int:
    """About what an interrupted save has left among these checkpoints, which the next one frees."""
    sizes = {}
    with contextlib.suppress(FileNotFoundError):  # another rank frees it just now
        for status in map(Path.stat, (folder / PARTIAL).rglob("*")):
            sizes[status.st_ino] = status.st_size  # checkpoints of one step share files
    return sum(sizes.values())


def _complete(host: _HostCheckpointIO, parts: list[Path], obsolete: list[Path], are_alike: bool) -> None:
    """Complete the checkpoint in `parts[0]`, link it into the other parts, and rename all to their final paths.

    Unless they `are_alike`, the other parts get the model alone.
    """
    host.finish()
    written, *others = parts
    partial = written.parent
    share = _share_files if are_alike else share_model
    for other in others:
        share(written, other)
    for part in parts:
        save_config(host.config, part)
    commit(partial, obsolete)


def commit(partial: Path, obsolete: list[Path]) -> None:
    """Sync the finished checkpoints in `partial`, and put them in place of the `obsolete` ones in one atomic step."""
    names = [os.path.relpath(path, partial.parent) for path in obsolete]
    (partial / ".list").write_text("\n".join(names))
    _sync(partial)
    (partial / ".list").rename(partial / _OBSOLETE)
    _sync_folder(partial)
    settle(partial)


def _share_files(folder: Path, other: Path) -> None:
    """Hard-link the files of a folder into another one; copy them if the file system has no hard links."""
    for path in [path for path in folder.rglob("*") if path.is_file()]:
        target = other / path.relative_to(folder)
        target.parent.mkdir(parents=True, exist_ok=True)
        link_or_copy(path, target)


def _sync(folder: Path) -> None:
    """fsync everything below `folder`."""
    for parent, _, names in os.walk(folder):
        for name in names:
            with open(Path(parent, name), "rb") as file:
                os.fsync(file.fileno())
        _sync_folder(Path(parent))


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
