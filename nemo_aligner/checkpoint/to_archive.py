"""Writes a training checkpoint as a `.nemo` archive, without loading the model."""

import dataclasses
import io
import os
import pickle
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch
from megatron.core.dist_checkpointing.strategies.common import COMMON_STATE_FNAME
from omegaconf import DictConfig, OmegaConf

from nemo_aligner.checkpoint.added_weights import ADDED_WEIGHTS_FILE, ADDED_WEIGHTS_KEY
from nemo_aligner.checkpoint.archive import CONFIG_FILE, leaves, opened
from nemo_aligner.checkpoint.archive_step import OF_STEP, RUN_STEP
from nemo_aligner.checkpoint.background_save import LAST_FILE
from nemo_aligner.checkpoint.model_part import METADATA, read_model_metadata
from nemo_aligner.checkpoint.resuming import check_files, damage_named, read_counters
from nemo_aligner.checkpoint.stored_tensors import StoredTensors
from nemo_aligner.checkpoint.weights import FILE, FOLDER
from nemo_aligner.common.stored_files import workspace
from nemo_aligner.compat.megatron.checkpoint_writer import is_of_model
from nemo_aligner.compat.nemo.resume import read_common_state
from nemo_aligner.errors import ConfigError

_ARTIFACT = "nemo:"  # begins a setting that names a file in the archive
_TENSORS = "__0_0.distcp"


def write_archive(checkpoint: Path, archive: Path, like: str | Path, run_step: int | None = None) -> None:
    """Write a checkpoint's model as a `.nemo` archive, as a run does at its end.

    If the run trains adapters, such as LoRA, the archive holds only the adapters' weights.

    After a failure, an existing file at `archive` is unchanged.

    Args:
        like: an archive with the same tokenizer, such as the one that the run began with.
        run_step: for a run's final archive, the number of steps that the run has done.

    Raises:
        ConfigError: naming what is missing or damaged.
        OSError: if the archive cannot be written.
    """
    config = config_of(checkpoint)
    check_files(checkpoint)
    OmegaConf.update(config, OF_STEP, read_counters(checkpoint)["step"], force_add=True)
    OmegaConf.update(config, RUN_STEP, run_step, force_add=True)
    names = _take_artifacts(config, like)
    with opened(like, only=names) as other, workspace(archive, "checkpoint") as folder:
        partial = Path(folder, archive.name)
        with tarfile.open(partial, "w") as target:
            _add(target, CONFIG_FILE, OmegaConf.to_yaml(config).encode())
            for name in sorted(names):
                _add(target, name, (other.folder / name).read_bytes())
            if added := read_common_state(checkpoint / COMMON_STATE_FNAME).get(ADDED_WEIGHTS_KEY):
                _add(target, ADDED_WEIGHTS_FILE, _saved(added))
            if (OmegaConf.select(config, "peft.peft_scheme") or "none") == "none":
                _add_weights(target, checkpoint)
            else:
                _add(target, FILE, _saved(_read_tensors(checkpoint, config.num_layers)))
        with partial.open("rb") as file:
            os.fsync(file.fileno())
        partial.replace(archive)


def config_of(checkpoint: Path) -> DictConfig:
    """Return the model config in a training checkpoint. Raises ConfigError if it is damaged or has none."""
    with damage_named(checkpoint):
        common = read_common_state(checkpoint / COMMON_STATE_FNAME)
    config = (common.get("hyper_parameters") or {}).get("cfg")
    if config is None:
        raise ConfigError(f"{checkpoint} does not say how its model is built; give the run's .nemo archive instead")
    return config


def _take_artifacts(config: DictConfig, like: str | Path) -> set[str]:
    """Copy the settings that name bundled files, such as the tokenizer's, from the archive `like` into `config`.

    Return the names of these files in the archive.
    """
    with opened(like, only={CONFIG_FILE}) as other:
        stored = OmegaConf.to_container(other.config())
    found = {key: value for key, value in leaves(stored) if isinstance(value, str) and value.startswith(_ARTIFACT)}
    for key, value in found.items():
        OmegaConf.update(config, key, value, force_add=True)
    return {value.removeprefix(_ARTIFACT) for value in found.values()}


def _add_weights(target: tarfile.TarFile, checkpoint: Path) -> None:
    """Add a checkpoint's model tensors to the tar file `target`, as a distributed checkpoint.

    The tensors go into a single file, unless their format is zarr.
    """
    _add(target, f"{FOLDER}/{COMMON_STATE_FNAME}", _saved({}))
    _add(target, f"{FOLDER}/{LAST_FILE}", (checkpoint / LAST_FILE).read_bytes())
    if not (checkpoint / METADATA).exists():
        for tensor in filter(lambda path: is_of_model(path.name), checkpoint.iterdir()):
            target.add(tensor, f"{FOLDER}/{tensor.name}")
        return
    with damage_named(checkpoint):
        metadata, parts, end = read_model_metadata(checkpoint), [], 0
    for index, place in metadata.storage_data.items():
        parts.append((checkpoint / place.relative_path, place.offset, place.length))
        metadata.storage_data[index] = dataclasses.replace(place, relative_path=_TENSORS, offset=end)
        end += place.length
    _add(target, f"{FOLDER}/{METADATA}", pickle.dumps(metadata))
    member = tarfile.TarInfo(f"{FOLDER}/{_TENSORS}")
    member.size = end
    target.addfile(member, io.BufferedReader(_Joined(parts)))


def _read_tensors(checkpoint: Path, num_layers: int) -> dict[str, torch.Tensor]:
    """Return the model's tensors in a checkpoint by name, each one unsharded."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, FOLDER).symlink_to(checkpoint.resolve())
        stored = StoredTensors(Path(folder), num_layers, f"the checkpoint {checkpoint}")
        return {f"model.{name}": stored.read(name) for name in stored.names}


def _saved(content: dict) -> bytes:
    file = io.BytesIO()
    torch.save(content, file)
    return file.getvalue()


def _add(target: tarfile.TarFile, name: str, content: bytes) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(content)
    target.addfile(member, io.BytesIO(content))


class _Joined(io.RawIOBase):
    """A readable stream that concatenates byte ranges of several files."""

    def __init__(self, parts: list[tuple[Path, int, int]]):
        """Take the path, offset and length of each byte range."""
        self._chunks = _chunks(parts)
        self._rest: memoryview | bytes = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer) -> int:
        self._rest = self._rest or next(self._chunks, b"")
        size = min(len(buffer), len(self._rest))
        buffer[:size], self._rest = self._rest[:size], self._rest[size:]
        return size


def _chunks(parts: list[tuple[Path, int, int]], size: int = 2**20) -> Iterator[memoryview]:
    for path, offset, length in parts:
        with path.open("rb") as file:
            file.seek(offset)
            while length > 0:
                chunk = file.read(min(size, length))
                if not chunk:
                    raise ConfigError(f"{path} is cut off; copy the checkpoint again")
                length -= len(chunk)
                yield memoryview(chunk)
