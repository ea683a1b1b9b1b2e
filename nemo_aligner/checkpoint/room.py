"""Calculates the disk space of a run's final model, and how much that leaves for a checkpoint."""

import contextlib
import tarfile
from pathlib import Path
from typing import Any

from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensor, ShardedTensorFactory, is_main_replica

from nemo_aligner.checkpoint.archive import CONFIG_FILE
from nemo_aligner.checkpoint.weights import FOLDER
from nemo_aligner.distributed.collectives import over_ranks

_USUAL_TOKENIZER = 2**22  # bytes
_LOGS = 6 * 2**20  # bytes that a run writes before its archive; the report alone has nearly five MiB
REPORT = "report.html"


def bundled_bytes(model: str | Path | None) -> int:
    """Return the size of an archive's files other than weights, such as the tokenizer, which every new archive repeats.

    For anything but an uncompressed or extracted archive, this is a usual size.
    """
    if model is None:
        return _USUAL_TOKENIZER
    if Path(model, CONFIG_FILE).is_file():
        return sum(path.stat().st_size for path in Path(model).iterdir() if FOLDER not in path.name)
    with contextlib.suppress(OSError, tarfile.TarError), tarfile.open(model, "r:") as archive:
        return sum(member.size for member in archive if FOLDER not in member.name)
    return _USUAL_TOKENIZER


def archive_bytes(weight_bytes: int, bundled: int, folder: Path) -> int:
    """Return the free space that writing an archive into a run's checkpoint `folder` needs, with the run's later logs.

    Some of its content exists twice for a moment.
    """
    report = folder.parent / REPORT
    logs = max(_LOGS // 6, _LOGS - report.stat().st_size) if report.is_file() else _LOGS
    return weight_bytes + weight_bytes // 64 + 2 * bundled + logs


def checkpoint_size(existing: Path, num_versions: int) -> int:
    """Return the bytes of a checkpoint like the `existing` one, if it is saved in `num_versions`.

    A best model without the optimizer's state is a second version, which shares the tensors but not the metadata.
    """
    metadata = [file for file in existing.iterdir() if file.is_file() and file.suffix != ".distcp"]
    return sum(file.stat().st_size for file in [*existing.rglob("*"), *metadata * (num_versions - 1)])


def stored_bytes(sharded_state: Any) -> int:
    """Return the bytes of the tensors that saving a sharded state dict writes. Collective over all ranks."""
    tensors = (part for part in nested_values(sharded_state) if isinstance(part, ShardedTensor | ShardedTensorFactory))
    return int(over_ranks("SUM", sum(part.data.nbytes for part in tensors if is_main_replica(part.replica_id))))


def room_for_checkpoints(free: float, archive: int, export: int) -> float:
    """Return the bytes of a disk that checkpoints may take. No room is kept for an export that cannot fit anyway.

    Args:
        archive, export: the bytes that the final model will need on this disk, in these two forms.
    """
    return max(0, free - archive - (export if free >= archive + export else 0))
