"""Writes safetensors files tensor by tensor; the library writes a file from tensors that are all in memory.

A file is the length of its header (8 bytes, little-endian), the header, which is JSON, and the tensors' data:
https://github.com/huggingface/safetensors#format. Tests read them with the library.
"""

import contextlib
import json
from collections.abc import Iterable, Mapping
from pathlib import Path

import torch

from nemo_aligner.checkpoint.hf_weights.files import DTYPES
from nemo_aligner.errors import ConfigError, NotFinite

# transformers' own limit, and its names for the files
MAX_FILE_BYTES = 5 * 10**9
_NAMES = {dtype: name for name, dtype in DTYPES.items()}


def write_sharded(
    folder: Path,
    shapes: Mapping[str, torch.Size],
    dtype: torch.dtype | Mapping[str, torch.dtype],
    tensors: Iterable[tuple[str, torch.Tensor]],
    name: str = "model",
) -> None:
    """Write a model's tensors to `folder`, with an index if they need several files.

    Args:
        shapes: name -> shape of every tensor that there must be.
        dtype: of all tensors, or of each.
        tensors: all of them, in any order.
        name: how the files' names begin.

    Raises:
        ConfigError: naming a tensor that is missing, superfluous or of another shape.
        NotFinite: naming a tensor with NaN.
    """
    dtypes = dtype if isinstance(dtype, Mapping) else dict.fromkeys(shapes, dtype)
    files = _split(shapes, dtypes)
    names = [f"{name}.safetensors"]
    if len(files) > 1:
        names = [f"{name}-{number:05}-of-{len(files):05}.safetensors" for number in range(1, len(files) + 1)]
    with contextlib.ExitStack() as stack:
        places = {}  # name -> its file and offset there
        for file_name, content in zip(names, files, strict=True):
            file = stack.enter_context((folder / file_name).open("wb"))
            places.update(_begin(file, content, dtypes))
        missing = set(shapes)
        for tensor_name, tensor in tensors:
            if tensor_name not in missing or tensor.shape != shapes[tensor_name]:
                raise ConfigError(
                    f"the weights hold {tensor_name} of shape {tuple(tensor.shape)}, which no such model has"
                )
            if has_nan(tensor):
                raise NotFinite(f"{tensor_name} has NaN weights, so nothing is exported; export an earlier checkpoint")
            missing.remove(tensor_name)
            file, offset = places[tensor_name]
            file.seek(offset)
            file.write(tensor.to(dtypes[tensor_name]).contiguous().flatten().view(torch.uint8).numpy())
            del tensor  # before the next one is read
    if missing:
        raise ConfigError(f"the weights lack {min(missing)} ({len(missing)} such)")
    if len(files) > 1:
        weight_map = {tensor: file for file, content in zip(names, files, strict=True) for tensor in content}
        total = sum(shape.numel() * dtypes[tensor].itemsize for tensor, shape in shapes.items())
        index = {"metadata": {"total_size": total}, "weight_map": weight_map}
        (folder / f"{name}.safetensors.index.json").write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")


def has_nan(tensor: torch.Tensor) -> bool:
    """Return whether a tensor of 16 bits or more has a NaN, without a temporary tensor of its size."""
    is_checkable = tensor.is_floating_point() and tensor.element_size() > 1 and tensor.numel() > 0
    return is_checkable and bool(tensor.max().isnan())


def _split(shapes: Mapping[str, torch.Size], dtypes: Mapping[str, torch.dtype]) -> list[dict[str, torch.Size]]:
    files, size = [{}], 0
    for name, shape in shapes.items():
        num_bytes = shape.numel() * dtypes[name].itemsize
        if files[-1] and size + num_bytes > MAX_FILE_BYTES:
            files.append({})
            size = 0
        files[-1][name] = shape
        size += num_bytes
    return files


def _begin(file, shapes: Mapping[str, torch.Size], dtypes: Mapping[str, torch.dtype]) -> dict[str, tuple[object, int]]:
    """Write the header; returns where each tensor's data belong."""
    header, offset = {"__metadata__": {"format": "pt"}}, 0
    for name, shape in shapes.items():
        end = offset + shape.numel() * dtypes[name].itemsize
        header[name] = {"dtype": _NAMES[dtypes[name]], "shape": list(shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)  # aligns the data
    file.write(len(text).to_bytes(8, "little") + text)
    return {name: (file, 8 + len(text) + header[name]["data_offsets"][0]) for name in shapes}
