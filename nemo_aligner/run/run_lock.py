"""Lock that allows one run at a time per log folder: two would write the same checkpoints and rollout files."""

import fcntl
import os
import socket
from pathlib import Path

from nemo_aligner.errors import ConfigError
from nemo_aligner.log import log
from nemo_aligner.run.launcher import is_first_process

# In a subfolder, because NeMo moves files directly in the log folder away at every start.
LOCK = Path(".lock", "holder")


def hold_log_dir(log_dir: str | Path, setting: str = "exp_manager.explicit_log_dir") -> None:
    """Lock the folder against other runs until this process ends, in whatever way.

    Only global rank 0 takes the lock. If the file system has no locks, only warn.

    Args:
        setting: the key or option that names the folder, for messages.

    Raises:
        ConfigError: on global rank 0, if the folder cannot be created or another process holds the lock.
    """
    if not is_first_process():
        return
    path = Path(log_dir) / LOCK
    try:
        Path(log_dir).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"the log folder {log_dir} cannot be made ({error.strerror}); correct {setting}") from error
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        # Never closed. Unlike a `flock` lock, a record lock is not inherited by children that outlive this process.
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
        is_ours = _try_to_lock(descriptor)
    except OSError as error:
        log.warning(f"{path} cannot be locked ({error.strerror}); make sure that no other run uses this log folder")
        return
    if not is_ours:
        raise ConfigError(
            f"the log folder {log_dir} is in use by {path.read_text() or 'another run'}; wait until that has ended, or "
            f"give this run another {setting} (if it has ended, delete {path})"
        )
    os.ftruncate(descriptor, 0)
    os.write(descriptor, f"process {os.getpid()} on {socket.gethostname()}".encode())


def _try_to_lock(descriptor: int) -> bool:
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):  # the errors that POSIX allows for a lock held elsewhere
        return False
    return True
