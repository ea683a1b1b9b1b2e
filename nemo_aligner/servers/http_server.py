"""The KServe v2 protocol over HTTP, as Triton's clients speak it: routes, errors, and limits of what is read.

A request is refused with one line before anything is allocated for what it merely declares.
"""

import json
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

import numpy as np

from nemo_aligner.errors import RewardError, one_line
from nemo_aligner.package_info import __version__
from nemo_aligner.servers.statistics import Statistics
from nemo_aligner.servers.wire import HEADER_SIZE, TensorSpec, as_json, pack, unpack

MAX_BODY_BYTES = 128 * 2**20
MAX_HEADER_BYTES = 32 * 2**20  # tensors written as JSON are part of the header
IDLE_TIMEOUT_S = 600
LINGER_S = 2.0

Tensors = dict[str, np.ndarray]


class Refused(Exception):
    """A request that is answered with an error and this HTTP status."""

    def __init__(self, status: int, reason: str):
        super().__init__(reason)
        self.status = status


class HttpServer(ThreadingTCPServer):
    """Serves one model. The constructor binds the port; connections are refused until `running`.

    Args:
        config: of the model, as Triton's clients read it.
        ask: waits for the answer to a request, or raises the error that it is; called in the thread of a connection.
    """

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128

    def __init__(
        self,
        address: str,
        port: int,
        config: dict,
        inputs: Sequence[TensorSpec],
        outputs: Sequence[TensorSpec],
        ask: Callable[[Tensors], Tensors],
    ):
        self.inputs, self.outputs, self.ask = {spec.name: spec for spec in inputs}, outputs, ask
        name = config["name"]
        tensors = {
            kind: [{"name": spec.name, "datatype": spec.datatype, "shape": [-1, *spec.shape]} for spec in specs]
            for kind, specs in (("inputs", inputs), ("outputs", outputs))
        }
        is_ready: dict = {}
        self.model_name = name
        self.statistics = Statistics(name)
        self.answers = {
            "": {"name": "nemo_aligner", "version": __version__, "extensions": ["binary_tensor_data"]},
            "/health/live": is_ready,
            "/health/ready": is_ready,
            f"/models/{name}": {"name": name, "versions": ["1"], "platform": "", **tensors},
            f"/models/{name}/ready": is_ready,
            f"/models/{name}/config": config,
        }
        super().__init__((address, port), _Handler, bind_and_activate=False)
        self.server_bind()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Accept requests, in threads, within the context."""
        self.server_activate()
        thread = threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.1}, daemon=True)
        thread.start()
        try:
            yield
        finally:
            self.shutdown()
            thread.join()

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore clients that disconnect."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    timeout = IDLE_TIMEOUT_S
    disable_nagle_algorithm = True
    server: HttpServer

    def do_GET(self) -> None:
        self._answer(self._get)

    def do_POST(self) -> None:
        self._answer(self._infer)

    def log_message(self, *args: object) -> None:
        """Requests are not logged."""

    def _answer(self, ask: Callable[[], tuple[dict, bytes]]) -> None:
        self._body_is_read = False
        status, content = 200, b""
        try:
            header, content = ask()
        except Exception as error:
            status, header = _status(error), {"error": _in_words(error)}
        text = json.dumps(header).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/octet-stream" if content else "application/json")
        if content:
            self.send_header(HEADER_SIZE, str(len(text)))
        self.send_header("Content-Length", str(len(text) + len(content)))
        self.close_connection = self.close_connection or not self._body_is_read
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(text + content)
        if not self._body_is_read:
            self._linger()

    def _linger(self) -> None:
        """Drain what the client is still sending: closing at once would discard the answer in flight."""
        self.wfile.flush()
        self.connection.shutdown(socket.SHUT_WR)
        self.connection.settimeout(LINGER_S)
        give_up = time.monotonic() + LINGER_S
        while time.monotonic() < give_up and self.connection.recv(2**16):
            pass

    def _route(self) -> str:
        """The path below the protocol's version; that of the model's version 1 is the model's."""
        path = re.fullmatch(r"/v2(|/.*?)/?", self.path)
        if path is None:
            raise Refused(404, "there is nothing here")
        return re.sub(rf"(/models/{re.escape(self.server.model_name)})/versions/1(?=/|$)", r"\1", path[1])

    def _get(self) -> tuple[dict, bytes]:
        answer = self.server.answers.get(self._route())
        if self._route() == f"/models/{self.server.model_name}/stats":
            answer = self.server.statistics.as_json()
        if answer is None:
            raise Refused(404, f"there is nothing here; the model is {self.server.model_name}")
        self._read_body()
        return answer, b""

    def _infer(self) -> tuple[dict, bytes]:
        name = self.server.model_name
        if self._route() != f"/models/{name}/infer":
            raise Refused(404, f"there is nothing here; the model is {name}")
        header, content = read_header(self._read_body(), self.headers.get(HEADER_SIZE))
        names, is_binary = wanted_outputs(header, self.server.outputs)
        reply = self.server.ask(read_inputs(header, content, self.server.inputs))
        # In the order in which the client asks for them; some clients rely on it.
        texts = {name: reply[name] for name in names if not is_binary[name]}
        descriptions, content = pack({name: reply[name] for name in names if is_binary[name]})
        described = {each["name"]: each for each in [*descriptions, *as_json(texts)]}
        identity = {"id": header["id"]} if "id" in header else {}
        answer = {**identity, "model_name": name, "model_version": "1", "outputs": [described[name] for name in names]}
        return answer, content

    def _read_body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") or self.headers.get("Content-Encoding"):
            raise Refused(415, "send the body as it is, with its Content-Length")
        declared = self.headers.get("Content-Length", "0")
        size = int(declared) if re.fullmatch(r"[0-9]{1,18}", declared) else -1
        if size < 0:
            raise Refused(400, "Content-Length must be a number")
        if size > MAX_BODY_BYTES:
            raise Refused(413, f"the body has {size} bytes, of at most {MAX_BODY_BYTES}")
        body = self.rfile.read(size)
        if len(body) < size:
            raise Refused(400, f"the body ends after {len(body)} of {size} bytes")
        self._body_is_read = True
        return body


def _status(error: Exception) -> int:
    if isinstance(error, Refused):
        return error.status
    return 400 if isinstance(error, ValueError) else 500


def _in_words(error: Exception) -> str:
    is_told = isinstance(error, (Refused, ValueError, RewardError))  # whose messages need no exception name
    return one_line(str(error) if is_told else f"{type(error).__name__}: {error}", limit=1000)


def read_header(body: bytes, header_size: str | None) -> tuple[dict, bytes]:
    """The JSON header and the contents behind it; without `header_size` the whole body is the header.

    Raises:
        Refused: the size is not a number or exceeds the body, or the header is no JSON object.
    """
    if header_size is None:
        header_size = str(len(body))
    size = int(header_size) if re.fullmatch(r"[0-9]{1,18}", header_size) else -1
    if not 0 < size <= len(body):
        raise Refused(400, f"{HEADER_SIZE} must lie in 1..{len(body)}, the size of the body")
    if size > MAX_HEADER_BYTES:
        raise Refused(413, f"the JSON header has {size} bytes, of at most {MAX_HEADER_BYTES}; send tensors in binary")
    try:
        header = json.loads(body[:size])
    except (ValueError, RecursionError):
        raise Refused(400, "the header is not JSON") from None
    if not isinstance(header, dict):
        raise Refused(400, "the header must be a JSON object that lists inputs")
    return header, body[size:]


def read_inputs(header: dict, content: bytes, specs: dict[str, TensorSpec]) -> Tensors:
    """The tensors of a request.

    Raises:
        ValueError: one line, if they are not as `specs` have them.
    """
    tensors = header.get("inputs")
    if not isinstance(tensors, list) or not tensors or not all(isinstance(tensor, dict) for tensor in tensors):
        raise ValueError("the header must list inputs")
    num_rows = None
    names = [tensor.get("name") for tensor in tensors]
    for place, (name, tensor) in enumerate(zip(names, tensors, strict=True)):
        spec = specs.get(name) if isinstance(name, str) else None
        if spec is None or name in names[:place]:
            raise ValueError(f"{name!r} is not an input, or there twice; there are {', '.join(specs)}")
        if tensor.get("datatype") != spec.datatype:
            raise ValueError(f"{name} must be {spec.datatype}, got {tensor.get('datatype')}")
        shape, wanted = tensor.get("shape"), (num_rows or -1, *spec.shape)
        is_list = isinstance(shape, list) and len(shape) == len(wanted) and all(type(size) is int for size in shape)
        if not is_list or any(size < 1 or want not in (-1, size) for size, want in zip(shape, wanted, strict=True)):
            raise ValueError(f"{name} has the shape {shape}; it must be {list(wanted)}, where -1 is any size above 0")
        num_rows = shape[0]
        if not isinstance(tensor.get("parameters") or {}, dict):
            raise ValueError(f"the parameters of {name} must be a JSON object")
    missing = [spec.name for spec in specs.values() if not spec.optional and spec.name not in names]
    if missing:
        raise ValueError(f"the request lacks {', '.join(missing)}")
    return unpack(tensors, content)


def wanted_outputs(header: dict, specs: Sequence[TensorSpec]) -> tuple[list[str], dict[str, bool]]:
    """Names of the outputs that a request asks for, and whether it wants each in binary.

    Raises:
        ValueError: one line, if there is no such output.
    """

    def binary(of: dict, key: str, default: bool) -> bool:
        parameters = of.get("parameters") or {}
        if not isinstance(parameters, dict):
            raise ValueError("parameters must be a JSON object")
        return bool(parameters.get(key, default))

    are_binary, names = binary(header, "binary_data_output", False), [spec.name for spec in specs]
    outputs = header.get("outputs") or [{"name": name} for name in names]
    is_known = isinstance(outputs, list) and all(isinstance(of, dict) and of.get("name") in names for of in outputs)
    if not is_known:
        raise ValueError(f"outputs must be a list of these, each with its name: {', '.join(names)}")
    return [of["name"] for of in outputs], {of["name"]: binary(of, "binary_data", are_binary) for of in outputs}
