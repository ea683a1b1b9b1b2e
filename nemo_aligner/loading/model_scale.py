"""Finds the `weight_rms` of a model in any format, without building the model."""

from pathlib import Path

import torch

from nemo_aligner.checkpoint.in_place import opened_in_place
from nemo_aligner.checkpoint.stored_tensors import StoredTensors
from nemo_aligner.checkpoint.weights import FILE, read_weights
from nemo_aligner.convert.hf_source import open_source, source_rms
from nemo_aligner.errors import naming
from nemo_aligner.hf_weights.model_paths import is_archive
from nemo_aligner.models.restore import load_checkpoint_model_config
from nemo_aligner.weight_scale import WEIGHT_RMS, weight_rms


def rms_of_model(model: Path) -> float | None:
    """Return the `weight_rms` of a `.nemo` archive, a Hugging Face folder or a GGUF file. Nothing is downloaded.

    Returns None for a folder whose weights are missing or unreadable; a conversion reports those.

    Raises:
        ConfigError: if an archive is damaged.
    """
    if is_archive(model):
        config = load_checkpoint_model_config(str(model))
        return config.get(WEIGHT_RMS) or _measured_in_archive(model, config.num_layers)
    try:
        return source_rms(open_source(model, warns=False))
    except ValueError:
        return None


def _measured_in_archive(archive: Path, num_layers: int) -> float | None:
    with opened_in_place(archive) as checkpoint:
        if of_ranks := sorted(checkpoint.folder.glob(f"*_rank_*/{FILE}")):
            with naming(checkpoint.where):
                read_weights(checkpoint.folder)  # refuses a damaged or unsafe file
            state = torch.load(of_ranks[0], map_location="cpu", mmap=True, weights_only=True)
            return weight_rms(state, state.__getitem__)
        stored = StoredTensors(checkpoint.folder, num_layers, checkpoint.where)
        return weight_rms(stored.names, stored.read)
