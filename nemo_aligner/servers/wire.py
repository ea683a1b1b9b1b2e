"""Encodes and decodes tensors for the KServe v2 protocol over HTTP: a JSON header, followed by their binary data.

The data may also be in the header, as JSON values. Symbols: B rows of a request.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

# Names of the header that tells the size of the JSON part, and of the keys in it.
HEADER_SIZE = "Inference-Header-Content-Length"
BINARY_SIZE = "binary_data_size"

_DTYPES = {
    name: np.dtype(dtype)
    for name, dtype in {
        "BOOL": "bool", "FP16": "float16", "FP32": "float32", "FP64": "float64",
        "INT8": "int8", "INT16": "int16", "INT32": "int32", "INT64": "int64",
        "UINT8": "uint8", "UINT16": "uint16", "UINT32": "uint32", "UINT64": "uint64",
    }.items()
}  # fmt: skip
_NAMES = {dtype: name for name, dtype in _DTYPES.items()}
_STRINGS = "BYTES"


@dataclass(frozen=True)
class TensorSpec:
    """The name, shape and dtype of one of a server's input or output tensors.

    Attributes:
        shape: the shape of one row, without the dimension B; -1 is any size.
        dtype: a type of numpy's, or `bytes`.
        optional: a request may lack it.
    """

    name: str
    shape: tuple[int, ...]
    dtype: type
    optional: bool = False

    @property
    def datatype(self) -> str:
        """The protocol's name for the dtype."""
        return _STRINGS if self.dtype is bytes else _NAMES[np.dtype(self.dtype)]


def pack(tensors: Mapping[str, np.ndarray]) -> tuple[list[dict], bytes]:
    """Encode tensors, and return their descriptions for the JSON header and the binary data that follows it.

    Args:
        tensors: numbers, or texts as `str` or UTF-8 bytes, in arrays of these or of objects.
    """
    descriptions, contents = [], []
    for name, array in tensors.items():
        if array.dtype in _NAMES:
            datatype, content = _NAMES[array.dtype], np.ascontiguousarray(array).tobytes()
        else:
            datatype, content = _STRINGS, b"".join(map(_with_size, array.ravel().tolist()))
        parameters = {BINARY_SIZE: len(content)}
        descriptions.append({"name": name, "shape": list(array.shape), "datatype": datatype, "parameters": parameters})
        contents.append(content)
    return descriptions, b"".join(contents)


def unpack(descriptions: Sequence[Mapping], content: bytes) -> dict[str, np.ndarray]:
    """Decode tensors from their descriptions and binary data, and return them by name.

    Texts become object arrays of bytes.

    Raises:
        ValueError: with a one-line message, if the descriptions do not match the data.
    """
    tensors, start = {}, 0
    for description in descriptions:
        name, size = description["name"], (description.get("parameters") or {}).get(BINARY_SIZE)
        if size is None:
            values = _from_json(description)
        else:
            if type(size) is not int or not 0 <= size <= len(content) - start:
                raise ValueError(f"{name} is to have {size} bytes; {len(content) - start} are left in the body")
            values = _from_bytes(description, content[start : start + size])
            start += size
        shape = description["shape"]
        if len(values) != math.prod(shape):
            raise ValueError(f"{name} has {len(values)} values, which do not make the shape {shape}")
        tensors[name] = values.reshape(shape)
    if start < len(content):
        raise ValueError(f"{len(content) - start} bytes after the tensors belong to none of them")
    return tensors


def as_json(tensors: Mapping[str, np.ndarray]) -> list[dict]:
    """Return the tensors' descriptions with their data inline as JSON, for clients that do not read binary data."""
    return [
        {
            "name": name,
            "shape": list(array.shape),
            "datatype": _NAMES.get(array.dtype, _STRINGS),
            "data": [value.decode() if isinstance(value, bytes) else value for value in array.flatten().tolist()],
        }
        for name, array in tensors.items()
    ]


def _with_size(text: str | bytes) -> bytes:
    text = text.encode() if isinstance(text, str) else bytes(text)
    return len(text).to_bytes(4, "little") + text


def _from_bytes(description: Mapping, content: bytes) -> np.ndarray:
    datatype = description["datatype"]
    if datatype == _STRINGS:
        return _objects(_strings(description["name"], content))
    dtype = _dtype(description)
    if len(content) % dtype.itemsize:
        raise ValueError(f"{description['name']} has {len(content)} bytes, which are no whole number of {datatype}")
    return np.frombuffer(content, dtype).copy()  # the copy is writable


def _strings(name: str, content: bytes) -> Iterator[bytes]:
    start = 0
    while start < len(content):
        end = start + 4 + int.from_bytes(content[start : start + 4], "little")
        if end > len(content):
            raise ValueError(f"{name} ends in the middle of a text")
        yield content[start + 4 : end]
        start = end


def _from_json(description: Mapping) -> np.ndarray:
    name, datatype = description["name"], description["datatype"]
    values = np.array(description.get("data"), dtype=object).ravel().tolist()
    if datatype == _STRINGS:
        if not all(isinstance(value, str) for value in values):
            raise ValueError(f"the data of {name} must be texts")
        return _objects(value.encode() for value in values)
    dtype = _dtype(description)
    kinds = {"b": (bool,), "f": (int, float)}.get(dtype.kind, (int,))
    if not all(type(value) in kinds for value in values):
        raise ValueError(f"the data of {name} must be {datatype}, in one list or in lists of equal lengths")
    try:
        return np.array(values, dtype=dtype)
    except OverflowError:
        raise ValueError(f"the data of {name} exceeds {datatype}") from None


def _dtype(description: Mapping) -> np.dtype:
    if description["datatype"] not in _DTYPES:
        raise ValueError(f"{description['name']} has the datatype {description['datatype']!r}, which is unknown")
    return _DTYPES[description["datatype"]]


def _objects(values: Iterable[bytes]) -> np.ndarray:
    """Return the byte strings as a one-dimensional object array, whatever their lengths."""
    values = list(values)
    array: np.ndarray = np.empty(len(values), dtype=object)
    array[:] = values
    return array
