"""Keeps a run's last weights if the disk is full at its end: waits for room, or else saves them in another folder.

After the wait, or after Ctrl-C or SIGTERM, it tries the working, home and temporary folders. The name of such a file
begins with `rescued-`.
"""

import contextlib
import errno
import os
import secrets
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from nemo_aligner.common.disk import DISK_IS_FULL, free_bytes, size_in_words
from nemo_aligner.common.log import log
from nemo_aligner.common.terminal import waiting
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.distributed.termination import stop_signal
from nemo_aligner.errors import ConfigError

_OTHER_LIMITS = "check your quota, the free inodes, and the temporary folder"
_POLL_S = 1.0
_RETRY_S = 60.0  # even if no more space is reported, as the limit may be a quota


@dataclass(frozen=True)
class FinalWrite:
    """The write of a run's final `.nemo`.

    Attributes:
        needed: the free bytes that it needs.
        last_checkpoint: the one from which the run would resume.
    """

    trainer: Any
    path: Path
    needed: int
    wait_minutes: float
    last_checkpoint: Path | None

    def run(self, write: Callable[[], None], is_only_copy: bool) -> None:
        """Call `write`, which writes the archive, and deal with a full disk. Collective over all ranks.

        Args:
            is_only_copy: no checkpoint has the weights. A failed write is then repeated for a limited time, unless the
                run is asked to stop, and after that the weights are written wherever there is room.

        Raises:
            ConfigError: if the disk stays too full, with the place of the newest weights.
        """
        path, needed, last, deadline = self.path, self.needed, self.last_checkpoint, None
        while (error := _failure_of(write)) is not None:
            free = free_bytes(path)
            shortage = f"it needs {size_in_words(needed)}, and {size_in_words(free)} are free"
            missing = f"{size_in_words(max(2**20, needed - free))} are missing" if free < needed else _OTHER_LIMITS
            problem = f"{path} could not be written ({os.strerror(error.errno or errno.ENOSPC)}): {shortage}"
            if deadline is None:
                deadline = time.monotonic() + 60 * self.wait_minutes * is_only_copy
                if is_only_copy and self.wait_minutes and not stop_signal.is_set():
                    log.warning(
                        f"{problem}; {missing}. The trained weights are only in memory, so make room now: the run "
                        f"waits for up to {self.wait_minutes:g} min (trainer.rs.disk_wait_minutes)"
                    )
            if _wait_for_room(path, max(needed, free + 1), deadline):
                continue
            if is_only_copy and (rescued := _rescue(self.trainer, path.name)) is not None:
                advice = f"the last model is in {rescued} instead: move it to a safe place"
                raise ConfigError(f"{problem}; {advice}") from error
            lost = "the steps that no checkpoint has are lost; " * is_only_copy
            again = f"resumes from its last checkpoint, {last}" if last else "trains from the start"
            raise ConfigError(f"{problem}; {lost}make room, and start the same command again, which {again}") from error


def _failure_of(write: Callable[[], None]) -> OSError | None:
    """Call `write`, and return its error if the disk is full."""
    try:
        write()
    except OSError as error:
        if error.errno not in DISK_IS_FULL:
            raise
        return error
    return None


@waiting("waiting for disk space")
def _wait_for_room(path: Path, num_bytes: float, deadline: float) -> bool:
    """Wait until another attempt is worthwhile, and return whether there is time for it. Collective over all ranks."""
    retry_at = min(time.monotonic() + _RETRY_S, deadline - _POLL_S)
    while not over_ranks("MAX", int(time.monotonic() >= deadline or stop_signal.is_set())):
        time.sleep(_POLL_S)
        if over_ranks("MAX", int(time.monotonic() >= retry_at or free_bytes(path) >= num_bytes)):
            return True
    return False


def _rescue(trainer: Any, name: str) -> Path | None:
    """Write the model as an archive in the first of a few folders that has room. Collective over all ranks."""
    places = [Path.cwd(), Path.home()]
    places += [Path(tempfile.gettempdir())] if trainer.num_nodes == 1 else []  # all ranks write their shards there
    paths = [[place / f"rescued-{secrets.token_hex(4)}-{name}" for place in places]]
    torch.distributed.broadcast_object_list(paths, src=0)
    for path in paths[0]:
        with contextlib.suppress(OSError):
            trainer.lightning_module.save_to(str(path))
            return path
    return None
