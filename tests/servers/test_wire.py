"""Requests and answers as Triton's own client writes and reads them."""

import json

import numpy as np
import pytest
from tritonclient.http import InferInput, InferRequestedOutput, InferResult
from tritonclient.http._utils import _get_inference_request
from tritonclient.utils import np_to_triton_dtype

from nemo_aligner.servers.http_server import Refused, read_header, read_inputs, wanted_outputs
from nemo_aligner.servers.wire import TensorSpec, as_json, pack, unpack

TOKENS = TensorSpec("tokens", (-1,), np.int64)
TEXTS = TensorSpec("texts", (1,), bytes, optional=True)
SPECS = {spec.name: spec for spec in (TOKENS, TEXTS)}
ARRAYS = {
    "tokens": np.array([[5, -(2**62), 7], [8, 0, 2**62]]),
    "texts": np.array([["äb".encode()], [b""]], dtype=np.object_),
}


def body_of_triton(arrays, is_binary, outputs=None):
    inputs = []
    for name, array in arrays.items():
        inputs.append(InferInput(name, list(array.shape), np_to_triton_dtype(array.dtype)))
        inputs[-1].set_data_from_numpy(array, binary_data=is_binary)
    body, size = _get_inference_request(inputs, "7", outputs, 0, False, False, 0, None, None)
    return body, None if size is None else str(size)


@pytest.mark.parametrize("is_binary", [True, False])
def test_requests_of_tritons_client(is_binary):
    header, content = read_header(*body_of_triton(ARRAYS, is_binary))
    tensors = read_inputs(header, content, SPECS)
    assert {name: array.tolist() for name, array in tensors.items()} == {
        name: array.tolist() for name, array in ARRAYS.items()
    }
    assert tensors["tokens"].dtype == np.int64 and tensors["tokens"].flags.writeable
    assert wanted_outputs(header, [TOKENS, TEXTS]) == (["tokens", "texts"], {"tokens": True, "texts": True})


def test_outputs_that_tritons_client_asks_for():
    outputs = [InferRequestedOutput("texts", binary_data=False), InferRequestedOutput("tokens")]
    header, _ = read_header(*body_of_triton(ARRAYS, True, outputs))
    assert wanted_outputs(header, [TOKENS, TEXTS]) == (["texts", "tokens"], {"texts": False, "tokens": True})


@pytest.mark.parametrize("dtype", [bool, np.int8, np.uint64, np.float16, np.float32, np.float64, np.bytes_, np.str_])
def test_tritons_client_reads_our_answers_and_so_do_we(dtype):
    array = np.array([[0, 1], [1, 1], [0, 0]]).astype(dtype)
    expected = np.char.encode(array).tolist() if dtype is np.str_ else array.tolist()
    descriptions, content = pack({"a": array, "b": ARRAYS["texts"]})
    header = json.dumps({"outputs": descriptions}).encode()
    result = InferResult.from_response_body(header + content, header_length=len(header))
    for read in (result.as_numpy, unpack(descriptions, content).get):
        assert read("a").tolist() == expected and read("b").tolist() == ARRAYS["texts"].tolist()
    numbers = {"a": np.array([[1.5], [2.0]], dtype=np.float32), "b": ARRAYS["texts"]}
    result = InferResult.from_response_body(json.dumps({"outputs": as_json(numbers)}).encode())
    assert result.as_numpy("a").tolist() == [[1.5], [2.0]]


def tensor(**changes):
    return {"name": "tokens", "datatype": "INT64", "shape": [1, 2], "data": [1, 2], **changes}


@pytest.mark.parametrize(
    ("tensors", "content", "message"),
    [
        (None, b"", "the header must list inputs"),
        ([], b"", "the header must list inputs"),
        ([1], b"", "the header must list inputs"),
        ([{}], b"", "None is not an input, or there twice; there are tokens, texts"),
        ([tensor(name=["a"])], b"", r"\['a'\] is not an input"),
        ([tensor(), tensor()], b"", "'tokens' is not an input, or there twice"),
        ([tensor(datatype="INT32")], b"", "tokens must be INT64, got INT32"),
        ([tensor(shape=[2])], b"", r"tokens has the shape \[2\]; it must be \[-1, -1\], where -1 is any size above 0"),
        ([tensor(shape=[1, 2.0])], b"", r"tokens has the shape"),
        ([tensor(shape=[True, 2])], b"", r"tokens has the shape"),
        ([tensor(shape=[0, 2])], b"", r"tokens has the shape"),
        ([tensor(shape=[2**40, 2**40])], b"", "tokens has 2 values, which do not make the shape"),
        ([tensor(data=[1, 2.0])], b"", "the data of tokens must be INT64"),
        ([tensor(data=[[1], [2, 3]])], b"", "the data of tokens must be INT64"),
        ([tensor(data=[1, 2**63])], b"", "the data of tokens exceeds INT64"),
        ([tensor(data=None)], b"", "the data of tokens must be INT64"),
        ([tensor(parameters=3)], b"", "the parameters of tokens must be a JSON object"),
        ([tensor(parameters={"binary_data_size": 16})], b"12345678", "tokens is to have 16 bytes; 8 are left"),
        ([tensor(parameters={"binary_data_size": -1})], b"", "tokens is to have -1 bytes"),
        ([tensor(parameters={"binary_data_size": 7})], b"1234567", "tokens has 7 bytes, which are no whole number of"),
        ([tensor(parameters={"binary_data_size": 8})], b"12345678", "tokens has 1 values, which do not make the shape"),
        ([tensor()], b"1", "1 bytes after the tensors belong to none of them"),
        (
            [tensor(), {"name": "texts", "datatype": "BYTES", "shape": [2, 1], "data": ["a", "b"]}],
            b"",
            r"texts has the shape \[2, 1\]; it must be \[1, 1\]",
        ),
        (
            [{"name": "texts", "datatype": "BYTES", "shape": [2, 1], "data": ["a", "b"]}],
            b"",
            "the request lacks tokens",
        ),
        (
            [tensor(), {"name": "texts", "datatype": "BYTES", "shape": [1, 1], "parameters": {"binary_data_size": 6}}],
            b"\x05\0\0\0ab",
            "texts ends in the middle of a text",
        ),
    ],
)
def test_inputs_that_are_not_as_they_should_be(tensors, content, message):
    with pytest.raises(ValueError, match=message):
        read_inputs({"inputs": tensors}, content, SPECS)


@pytest.mark.parametrize("text", [b"", b"\xff", b"[" * 100_000, b"1" * 5000, b"[]"])
def test_headers_that_are_none(text):
    with pytest.raises(Refused, match=r"JSON|must lie in") as refused:
        read_header(text, None)
    assert refused.value.status == 400


@pytest.mark.parametrize("size", ["0", "14", "-1", "1e3", "", "9" * 30, "\u0663"])
def test_sizes_of_a_header_that_do_not_fit_the_body(size):
    with pytest.raises(Refused, match=r"must lie in 1\.\.13"):
        read_header(b"headerpayload", size)


def test_outputs_that_there_are_not():
    for outputs in ([{"name": "values"}], [1], 3):
        with pytest.raises(ValueError, match="outputs must be a list of these, each with its name: tokens"):
            wanted_outputs({"outputs": outputs}, [TOKENS])
