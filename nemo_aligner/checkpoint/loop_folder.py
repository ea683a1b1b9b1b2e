"""The folder in which a script's own loop keeps its one checkpoint, `step_N`. A save replaces it atomically."""

import contextlib
import io
import pickle
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from nemo_aligner.checkpoint.background_save import PARTIAL, commit, complete_in, settle
from nemo_aligner.checkpoint.hf_weights.model_paths import is_run
from nemo_aligner.checkpoint.in_flight import failing_on_all_ranks
from nemo_aligner.checkpoint.weights import reason_of
from nemo_aligner.common.stored_files import FORMAT_KEY, check_format
from nemo_aligner.errors import ConfigError

TENSORS = "tensors"  # a distributed checkpoint, within `step_N`
_RECORD = "loop.pt"  # all else
_FORMAT = 1


def find_checkpoint(folder: Path) -> Path | None:
    """Return the checkpoint in `folder`, if it has one. This changes nothing, as another process may be saving.

    Raises:
        ConfigError: if the path is a file, a checkpoint itself, a model or a whole run, or has several.
    """
    if folder.is_file() or is_run(folder) or any(folder.glob("*.safetensors")):
        raise ConfigError(f"{folder} is no folder of save_checkpoint; load_policy loads a model, an archive or a run")
    if (folder / _RECORD).exists():
        raise ConfigError(f"{folder} is one step of a loop; give the folder that holds it, {folder.parent}")
    found = complete_in(folder / PARTIAL) or [path for path in folder.glob("step_*") if (path / TENSORS).is_dir()]
    if len(found) > 1:
        raise ConfigError(f"{folder} has the checkpoints {', '.join(sorted(x.name for x in found))}; keep only one")
    return found[0] if found else None


def read_loop_record(checkpoint: Path) -> dict[str, Any]:
    """Return what `writing_checkpoint` has stored beside the tensors. Raises ConfigError if that is damaged."""
    path = checkpoint / _RECORD
    try:
        record = torch.load(path, map_location="cpu", weights_only=True)
    except (OSError, RuntimeError, EOFError, pickle.UnpicklingError) as error:
        raise ConfigError(f"{path} is missing or damaged ({reason_of(error)}); copy the checkpoint again") from error
    check_format(record.get(FORMAT_KEY), _FORMAT, path)
    return record


def storable(state: Any, what: str) -> Any:
    """Return a copy of `state` as a checkpoint will give it back, on the CPU and with Python's numbers for NumPy's.

    Raises:
        ConfigError: naming `what`, if loading it would have to run code.
    """
    file = io.BytesIO()
    try:
        torch.save(tree_map_only(np.generic, np.generic.item, state), file)
        return torch.load(io.BytesIO(file.getvalue()), map_location="cpu", weights_only=True)
    except Exception as error:  # whatever pickling a script's object raises
        raise ConfigError(
            f"{what} cannot be stored ({reason_of(error)}); it may hold only numbers, texts, tensors, and plain lists "
            "or dicts of them"
        ) from error


@contextlib.contextmanager
def writing_checkpoint(folder: Path, step: int, record: Mapping[str, Any]) -> Iterator[Path]:
    """Yield the empty folder for the tensors, and on exit store `record` as it is then. Collective.

    Raises:
        OSError: on all ranks, if one could not write. The earlier checkpoint then stays.
    """
    partial = folder / PARTIAL
    staged = partial / f"step_{step}"
    is_first_rank = torch.distributed.get_rank() == 0
    with failing_on_all_ranks():
        if is_first_rank:
            settle(partial)  # what an interrupted save has left
            (staged / TENSORS).mkdir(parents=True)
    try:
        with failing_on_all_ranks():
            yield staged / TENSORS
        with failing_on_all_ranks():
            if is_first_rank:
                content = io.BytesIO()  # torch.save hides a full disk in a RuntimeError
                torch.save({FORMAT_KEY: _FORMAT, **record}, content)
                (staged / _RECORD).write_bytes(content.getvalue())
                earlier = find_checkpoint(folder)
                commit(partial, [] if earlier is None else [earlier])
    finally:
        if is_first_rank and not complete_in(partial):
            shutil.rmtree(partial, ignore_errors=True)
