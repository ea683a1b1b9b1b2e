"""The model's part of a training checkpoint: what is left without the state that only a resumed run needs."""

import pickle
import shutil
from pathlib import Path

import torch
from megatron.core.dist_checkpointing.strategies.common import COMMON_STATE_FNAME
from torch.distributed.checkpoint.metadata import Metadata

from nemo_aligner.compat.megatron.checkpoint_writer import is_of_model
from nemo_aligner.compat.nemo.resume import read_common_state
from nemo_aligner.compat.torch.checkpoint_pickles import read_pickle

METADATA = ".metadata"
# In the common state of a checkpoint that a run can go on from.
OPTIMIZER = "optimizer_states"


def share_model(checkpoint: Path, other: Path) -> None:
    """Make the folder `other` a checkpoint of the model alone, of the files of one that has just been written.

    It costs no space as long as that exists, if the file system has hard links. Files that hold some of the model are
    taken whole.
    """
    metadata = read_model_metadata(checkpoint)
    other.mkdir()
    for name in {place.relative_path for place in metadata.storage_data.values()}:
        link_or_copy(checkpoint / name, other / name)
    (other / METADATA).write_bytes(pickle.dumps(metadata))
    common = read_common_state(checkpoint / COMMON_STATE_FNAME)
    torch.save({key: common[key] for key in common if key != OPTIMIZER}, other / COMMON_STATE_FNAME)


def link_or_copy(source: Path, target: Path) -> None:
    try:
        target.hardlink_to(source)
    except OSError:
        shutil.copyfile(source, target)


def read_model_metadata(checkpoint: Path) -> Metadata:
    """Where the files of a checkpoint hold which tensor, without those that are not of the model."""
    content = (checkpoint / METADATA).read_bytes()
    read_pickle(content)  # refuses what could run code, which the next line would
    metadata = pickle.loads(content)
    for name in ("state_dict_metadata", "planner_data", "mcore_data"):
        entries = getattr(metadata, name)
        setattr(metadata, name, {key: value for key, value in entries.items() if is_of_model(key)})
    metadata.storage_data = {index: place for index, place in metadata.storage_data.items() if is_of_model(index.fqn)}
    return metadata
