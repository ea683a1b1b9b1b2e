"""Names and shapes of an archive's weights, read without running code from them or loading whole tensors."""

import contextlib
import io
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import torch
from megatron.core.dist_checkpointing.core import maybe_load_config
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedObject, ShardedTensor, apply_factories
from megatron.core.dist_checkpointing.strategies.tensorstore import open_ts_array
from megatron.core.dist_checkpointing.validation import verify_checkpoint_and_load_strategy
from torch.distributed.checkpoint.api import CheckpointException

from nemo_aligner.checkpoint.archive import leaves
from nemo_aligner.compat.nemo.checkpoint_format import zarr_arrays
from nemo_aligner.compat.torch.checkpoint_pickles import check_extra_state, read_pickle
from nemo_aligner.errors import ConfigError, one_line

FOLDER, FILE = "model_weights", "model_weights.ckpt"

_EMBEDDING = re.compile(r"(?:.*\.)?embedding\.word_embeddings\.weight")


@dataclass
class Weights:
    """`format` is torch_dist or zarr, or None for files that `torch.save` wrote. `shapes`: name -> shape of the whole
    tensor, () for an object that is stored alongside; empty for files of several ranks."""

    format: str | None
    shapes: dict[str, tuple[int, ...]]


def read_weights(folder: Path) -> Weights:
    """Describe the weights in an extracted archive.

    Nothing in them can run code when they are loaded, and no part of a distributed checkpoint is missing.

    Raises:
        ConfigError: naming the member, relative to `folder`, and what is wrong with it.
    """
    files = [*folder.glob(FILE), *folder.glob(f"*_rank_*/{FILE}")]
    if (folder / FOLDER).exists() == bool(files) or len({file.parent == folder for file in files}) > 1:
        raise ConfigError(f"it must hold {FOLDER}, or {FILE}, or {FILE} of each rank; remove the other weight files")
    if not files:
        return read_distributed(folder / FOLDER)
    contents = [_load(file, file.relative_to(folder).as_posix()) for file in files]
    state = contents[0] if files[0].parent == folder else {}
    return Weights(None, {name: tuple(value.shape) for name, value in state.items() if isinstance(value, torch.Tensor)})


def read_distributed(folder: Path) -> Weights:
    """Like `read_weights`, for the folder of a distributed checkpoint."""
    with _reading(f"{folder.name}/metadata.json"):
        verify_checkpoint_and_load_strategy(str(folder))
        kind = maybe_load_config(str(folder)).sharded_backend
    _load(folder / "common.pt", f"{folder.name}/common.pt")
    if (folder / "modelopt_state").exists():
        raise ConfigError(f"{folder.name}/modelopt_state: weights quantized by modelopt are not supported")
    return Weights(kind, _read_zarr(folder) if kind == "zarr" else _read_torch_dist(folder))


def _read_torch_dist(folder: Path) -> dict[str, tuple[int, ...]]:
    shapes, sizes = {}, {file.name: file.stat().st_size for file in folder.iterdir()}
    with _reading(f"{folder.name}/.metadata"):
        metadata = read_pickle((folder / ".metadata").read_bytes())
        for name, entry in metadata.state_dict_metadata.items():
            shapes[name] = entry.size if type(entry).__name__ == "TensorStorageMetadata" else ()
            if shapes[name] and sum(math.prod(part.sizes) for part in entry.chunks) != math.prod(shapes[name]):
                raise ValueError(f"the parts of {name} do not make up its shape {shapes[name]}")
        for index, place in metadata.storage_data.items():
            with _reading(f"{folder.name}/{place.relative_path}"):
                is_encoded = getattr(place, "transform_descriptors", None)  # torch would read something else than we do
                if is_encoded or place.offset + place.length > sizes.get(place.relative_path, -1):
                    raise ValueError(f"it does not hold all of {index.fqn}")
                if not shapes.get(index.fqn):
                    with (folder / place.relative_path).open("rb") as file:
                        file.seek(place.offset)
                        _load(io.BytesIO(file.read(place.length)), f"{folder.name}/{place.relative_path}, {index.fqn}")
    return shapes


def _read_zarr(folder: Path) -> dict[str, tuple[int, ...]]:
    shapes = {}
    for array_folder in zarr_arrays(folder):
        with _reading(f"{folder.name}/{array_folder.name}"):
            array = open_ts_array(array_folder)  # knows no codec that runs code
            chunks = zip(array.shape, array.chunk_layout.read_chunk.shape, strict=True)
            size = array.dtype.numpy_dtype.itemsize * math.prod(-(-length // part) * part for length, part in chunks)
            if sum(file.stat().st_size for file in array_folder.glob("[0-9]*")) != size:
                raise ValueError("chunks are missing, cut or compressed")  # missing ones would be read as zeros
            shapes[array_folder.name] = tuple(array.shape)
    for file in sorted(folder.glob("*/*.pt")):
        name = f"{file.parent.name}/{file.stem}"
        _load(file, f"{folder.name}/{name}.pt")
        shapes[name] = ()
    return shapes


def _load(file: Path | io.BytesIO, member: str) -> dict[str, object]:
    """Dotted name -> value of all that a file of `torch.save` holds; the data of tensors is mapped, not read."""
    with _reading(member):
        content = torch.load(file, map_location="cpu", mmap=isinstance(file, Path), weights_only=True)
        values = dict(leaves(content))
        for name, value in values.items():
            if "_extra_state" in member + name:
                check_extra_state(value)
        return values


@contextlib.contextmanager
def _reading(member: str) -> Iterator[None]:
    """Turn whatever a damaged file can raise into one line that names it."""
    try:
        yield
    except ConfigError:
        raise
    except Exception as error:
        raise ConfigError(
            f"{member} is missing, damaged or unsafe, and was not loaded ({reason_of(error)}); copy or convert the "
            "archive again"
        ) from error


def reason_of(error: BaseException) -> str:
    """What made torch fail to load weights, without its advice to load them unsafely."""
    if isinstance(error, CheckpointException):
        error = next(iter(error.failures.values()))[0]
    return one_line(str(error).rpartition("WeightsUnpickler error: ")[2].split(". ")[0] or type(error).__name__)


def check_model(weights: Weights, model, strict: bool, may_hold_more: bool = False) -> None:
    """Refuse weights that do not match a model, before they are loaded into it. Collective over all ranks.

    Args:
        model: a NeMo GPT model; with a distributed checkpoint, in an initialised process group.
        strict: whether a distributed checkpoint must hold all objects, and no tensors beyond the model's parameters, as
            a single file always must. Neither may ever hold fewer tensors: NeMo cannot load them.
        may_hold_more: whether they may hold more nevertheless.

    Raises:
        ConfigError: on every rank, naming the first parameter that does not fit and why.
    """
    if not weights.shapes:
        return
    wanted = _wanted_by(model, weights.format)
    problems = _vocabulary_problems(weights, model)
    for name, (shape, num_free) in wanted.items():
        stored = weights.shapes.get(name)
        if stored is None and (shape or strict):
            problems.append(f"{name} is missing from the weights")
        elif stored is not None and stored[num_free:] != shape[num_free:]:
            problems.append(f"{name} has the shape {stored} in the weights, but {shape} in the model")
    of_ranks = [(problems, set(wanted))]
    if torch.distributed.is_initialized():
        of_ranks *= torch.distributed.get_world_size()
        torch.distributed.all_gather_object(of_ranks, (problems, set(wanted)))
    problems = list(dict.fromkeys(problem for problems, _ in of_ranks for problem in problems))
    if (strict or weights.format is None) and not may_hold_more:
        unknown = set(weights.shapes).difference(*(names for _, names in of_ranks))
        problems += [
            f"the weights hold {name}, which the model does not have"
            for name in sorted(unknown)
            if weights.shapes[name]
        ]
    if problems:
        more = f" (and {len(problems) - 1} more)" if len(problems) > 1 else ""
        raise ConfigError(f"{problems[0]}{more}; do the config, tokenizer and weights belong to the same model?")


def _wanted_by(model, weights_format: str | None) -> dict[str, tuple[tuple[int, ...], int]]:
    """Name -> shape of what a rank loads, and how many of its first dimensions may differ: vocabularies are padded for
    the number of ranks."""
    if weights_format is None:
        state = model.state_dict()
        weights = {name: value for name, value in state.items() if isinstance(value, torch.Tensor)}
        return {name: (tuple(value.shape), 0) for name, value in weights.items() if name.startswith("model.")}
    sharded = model.sharded_state_dict()
    apply_factories(sharded)
    parts = list(nested_values(sharded))
    tensors = [part for part in parts if isinstance(part, ShardedTensor)]
    return {
        **{tensor.key: (tuple(tensor.global_shape), int(tensor.allow_shape_mismatch)) for tensor in tensors},
        **{part.unique_key: ((), 0) for part in parts if isinstance(part, ShardedObject)},
    }


def _vocabulary_problems(weights: Weights, model) -> list[str]:
    """The problem if the embedding table in the weights does not match the model's tokenizer."""
    rows = next((shape[0] for name, shape in weights.shapes.items() if shape and _EMBEDDING.fullmatch(name)), None)
    entries, override = model.tokenizer.vocab_size, model.cfg.get("override_vocab_size")
    # padded to a multiple that depends on how many tensor-parallel ranks wrote the weights
    multiples = [model.cfg.get("make_vocab_size_divisible_by", 128) * 2**power for power in range(8)]
    expected = [override] if override else [math.ceil(entries / multiple) * multiple for multiple in multiples]
    if rows is None or (rows in expected and rows >= entries):
        return []
    return [f"the tokenizer's {entries} entries need {expected[0]} rows, but the weights' embedding table has {rows}"]
