"""Stores the weights that a subclass has added to the model. They stand apart, so that any class can load the rest."""

import io
import pickle
import tarfile
from pathlib import Path

import torch

from nemo_aligner.errors import ConfigError

ADDED_WEIGHTS_FILE = "added_weights.pt"  # in an archive
ADDED_WEIGHTS_KEY = "rs_added_weights"  # in the common state of a run's checkpoint


def append_added_weights(archive: Path, weights: dict[str, torch.Tensor]) -> None:
    """Add these weights to a `.nemo` archive that is being written, unless there are none."""
    if not weights:
        return
    content = io.BytesIO()
    torch.save(weights, content)
    member = tarfile.TarInfo(f"./{ADDED_WEIGHTS_FILE}")
    member.size = content.tell()
    content.seek(0)
    with tarfile.open(archive, "a") as target:
        target.addfile(member, content)


def read_added_weights(folder: Path) -> dict[str, torch.Tensor]:
    """Return the added weights in an extracted archive, by name. Raises ConfigError if their file is damaged."""
    if not (folder / ADDED_WEIGHTS_FILE).is_file():
        return {}
    try:
        return torch.load(folder / ADDED_WEIGHTS_FILE, map_location="cpu", weights_only=True)
    except (RuntimeError, EOFError, pickle.UnpicklingError) as error:
        raise ConfigError(f"the archive's {ADDED_WEIGHTS_FILE} is damaged; copy the archive again") from error
