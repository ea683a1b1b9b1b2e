"""Makes NeMo's write of a `.nemo` archive atomic."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import torch
from nemo.core import ModelPT

from nemo_aligner.checkpoint.in_flight import failing_on_all_ranks
from nemo_aligner.compat.megatron.checkpoint_writer import saving_temporary_files
from nemo_aligner.compat.nemo.archive_writer import packing_in


@contextlib.contextmanager
def writing_atomically(path: Path, model: ModelPT) -> Iterator[Path]:
    """Yield a staging path for `model`'s archive, and on exit rename that to `path`. Collective over all ranks.

    Raises:
        OSError: on every rank, if any rank could not write. An earlier file at `path` is then unchanged.
    """
    # NeMo writes the weights next to the archive, so it needs a folder without the leftovers of a killed process.
    folder = path.with_name(f".partial-{path.name}")
    is_first_rank = torch.distributed.get_rank() == 0
    try:
        with failing_on_all_ranks():
            if is_first_rank:
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir(parents=True)
                # torch.save writes the first, small file on rank 0 alone, and hides a full disk in a RuntimeError.
                probes = [folder / f"room{number}" for number in range(16)]  # several, as inodes can run out too
                for probe in probes:
                    probe.write_bytes(bytes(2**12))
                for probe in probes:
                    probe.unlink()
        with failing_on_all_ranks(), saving_temporary_files(), packing_in(folder, model):
            yield folder / path.name
            if is_first_rank:  # a checkpoint may be removed once the archive has its place
                with (folder / path.name).open("rb") as file:
                    os.fsync(file.fileno())
        if is_first_rank:
            (folder / path.name).replace(path)
    finally:
        if is_first_rank:
            shutil.rmtree(folder, ignore_errors=True)
    torch.distributed.barrier()
