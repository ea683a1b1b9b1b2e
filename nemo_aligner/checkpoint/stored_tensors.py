"""Reads the tensors of an archive one at a time, without a model: memory holds no more than is asked for."""

import io
import re
from pathlib import Path

import torch
from megatron.core.dist_checkpointing.strategies.tensorstore import open_ts_array

from nemo_aligner.checkpoint.weights import FILE, FOLDER, read_weights, reason_of
from nemo_aligner.compat.torch.checkpoint_pickles import read_pickle
from nemo_aligner.errors import ConfigError, naming

_LAYERS, _PREFIX = ".layers.", "model."


class StoredTensors:
    """The parameters of the GPT model in an extracted archive, by megatron-core's names.

    Attributes:
        names: in the order of the model, layers counted from the first.
    """

    def __init__(self, folder: Path, num_layers: int, where: str):
        """
        Args:
            where: begins every error.

        Raises:
            ConfigError: naming the member that is damaged or unsafe.
        """
        with naming(where):
            weights = read_weights(folder)
            if not weights.shapes:
                raise ConfigError("the weights are in files of several ranks; save the model with NeMo again")
        self._folder, self._shapes, self._format = folder / FOLDER, weights.shapes, weights.format
        self._where = where
        if weights.format is None:
            self._file = torch.load(folder / FILE, map_location="cpu", mmap=True, weights_only=True)
        elif weights.format == "torch_dist":
            self._metadata = read_pickle((self._folder / ".metadata").read_bytes())
        # a checkpoint of a run has the optimizer's, too
        of_model = [
            name[len(_PREFIX) :] for name, shape in weights.shapes.items() if shape and name.startswith(_PREFIX)
        ]
        in_layers = [name for name in of_model if _LAYERS in name]
        if any(re.search(r"\.layers\.\d+\.", name) for name in in_layers):  # one by one, not stacked
            in_layers.sort(key=lambda name: int(name.partition(_LAYERS)[2].partition(".")[0]))
        else:
            in_layers = [name.replace(_LAYERS, f"{_LAYERS}{i}.") for i in range(num_layers) for name in in_layers]
        self.names = [*(name for name in of_model if _LAYERS not in name), *in_layers]

    def read(self, name: str) -> torch.Tensor:
        """The whole tensor, in the dtype that it is stored in. Raises ConfigError if it is damaged."""
        if self._format is None:
            return self._file[_PREFIX + name]
        read = self._read_zarr if self._format == "zarr" else self._read_torch_dist
        try:
            return read(*self._key_and_layer(name))
        except Exception as error:  # a damaged file can raise anything
            raise ConfigError(f"{self._where}: the weights cannot be loaded ({name}: {reason_of(error)})") from error

    def is_in_bf16(self, name: str) -> bool:
        """Return whether a tensor of a distributed checkpoint is stored in bf16, without reading it."""
        key, _ = self._key_and_layer(name)
        if self._format == "zarr":
            return open_ts_array(self._folder / key).dtype.name == "bfloat16"
        dtype, *_ = self._metadata.state_dict_metadata[key].properties.state  # `read_pickle` gives a class of its name
        return dtype.__name__ == "bfloat16"

    @staticmethod
    def locate(key: str, index: tuple[int, ...]) -> tuple[str, tuple[int, ...]]:
        """Return the name for `read` of a checkpoint's key at this index of its stacked layers and experts.

        The second result is the expert's index within that tensor, and is empty if there are no experts.
        """
        name = key.removeprefix(_PREFIX)
        if _LAYERS not in name or re.search(r"\.layers\.\d+\.", name):
            return name, index
        return name.replace(_LAYERS, f"{_LAYERS}{index[0]}."), index[1:]

    def _key_and_layer(self, name: str) -> tuple[str, int | None]:
        """Return the checkpoint's key of a tensor, and its layer if that key has all layers."""
        key = _PREFIX + name
        if key in self._shapes:
            return key, None
        number = int(name.partition(_LAYERS)[2].partition(".")[0])
        return key.replace(f"{_LAYERS}{number}.", _LAYERS), number

    def _read_zarr(self, key: str, layer: int | None) -> torch.Tensor:
        array = open_ts_array(self._folder / key)
        values = (array if layer is None else array[layer]).read().result()
        if values.dtype.name == "bfloat16":  # torch does not know numpy's
            return torch.from_numpy(values.view("int16")).view(torch.bfloat16)
        return torch.from_numpy(values)

    def _read_torch_dist(self, key: str, layer: int | None) -> torch.Tensor:
        whole, num_read = None, 0
        for index, place in self._metadata.storage_data.items():
            if index.fqn != key or (layer is not None and index.offset[0] != layer):
                continue
            with (self._folder / place.relative_path).open("rb") as file:
                part = torch.load(_Part(file, place.offset, place.length), map_location="cpu", weights_only=True)
            # a layer is stored with a dimension before its own
            offset, shape = (x[layer is not None :] for x in (index.offset, self._shapes[key]))
            part = part.view(part.shape[part.dim() - len(shape) :])
            if part.shape == tuple(shape):
                return part
            whole = torch.empty(shape, dtype=part.dtype) if whole is None else whole
            whole[tuple(slice(start, start + size) for start, size in zip(offset, part.shape, strict=True))] = part
            num_read += part.numel()
        if whole is None or num_read != whole.numel():
            raise ValueError(f"the stored parts of {key} do not make up its shape")
        return whole


class _Part(io.RawIOBase):
    """A part of a file as a file, so that it is read once, straight into the tensor."""

    def __init__(self, file: io.BufferedReader, offset: int, length: int):
        self._file, self._offset, self._length, self._place = file, offset, length, 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, place: int, whence: int = io.SEEK_SET) -> int:
        self._place = place + {io.SEEK_SET: 0, io.SEEK_CUR: self._place, io.SEEK_END: self._length}[whence]
        return self._place

    def readinto(self, buffer) -> int:
        self._file.seek(self._offset + self._place)
        num_read = self._file.readinto(memoryview(buffer)[: self._length - self._place])
        self._place += num_read
        return num_read
