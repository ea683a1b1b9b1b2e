"""One connection to a server that speaks the KServe v2 protocol over HTTP, as Triton does."""

import http.client
import json
from collections.abc import Collection, Mapping
from urllib.parse import quote

import numpy as np

from nemo_aligner.servers.wire import HEADER_SIZE, pack, unpack

# The time within which a server accepts a connection and says whether it is ready, however busy it is.
READY_TIMEOUT_S = 10.0


class ErrorStatus(Exception):
    """Raised when the server responds with an error; `status` is the HTTP status."""

    def __init__(self, status: int, message: str):
        super().__init__(message)
        self.status = status


class ModelConnection:
    """An HTTP connection to one model of a server, used as a context manager.

    Its methods raise `ErrorStatus`, `OSError` and `HTTPException`.

    Args:
        timeout_s: how long to wait for a response, or for its next part, before `TimeoutError` is raised.
    """

    def __init__(self, ip: str, port: int, model_name: str, timeout_s: float):
        self._route = f"/v2/models/{quote(model_name)}"
        self._timeout_s = timeout_s
        self._connection = http.client.HTTPConnection(ip, port, timeout=min(timeout_s, READY_TIMEOUT_S))

    def __enter__(self) -> "ModelConnection":
        self._connect()
        return self

    def _connect(self) -> None:
        try:
            self._connection.connect()
        except TimeoutError as error:
            raise ConnectionError("connection timed out") from error
        self._connection.sock.settimeout(self._timeout_s)

    def __exit__(self, *error: object) -> None:
        self._connection.close()

    def is_ready(self) -> bool:
        """Return whether the server reports the model as ready."""
        try:
            self._ask("GET", "/ready")
        except ErrorStatus:
            return False
        return True

    def input_names(self) -> Collection[str]:
        """Ask the server for the names of the model's input tensors, and return them."""
        try:
            header, _ = self._ask("GET", "/config")
        except ErrorStatus as error:  # as Triton answers while it loads a model
            raise ConnectionError(f"the server does not have the model: {error}") from error
        return {tensor["name"] for tensor in json.loads(header)["input"]}

    def infer(self, inputs: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
        """Send a batch to the model, and return its outputs. The batch dimension comes first, and texts are bytes."""
        descriptions, content = pack(inputs)
        header = json.dumps({"inputs": descriptions, "parameters": {"binary_data_output": True}}).encode()
        answer, content = self._ask("POST", "/infer", header + content, {HEADER_SIZE: str(len(header))})
        return unpack(json.loads(answer)["outputs"], content)

    def _ask(
        self, method: str, route: str, body: bytes | None = None, headers: Mapping[str, str] = {}
    ) -> tuple[bytes, bytes]:
        """Send a request to one of the model's routes, and return the response's JSON header and its binary data."""
        if self._connection.sock is None:  # closed by the server; http.client would reconnect with the short timeout
            self._connect()
        self._connection.request(method, self._route + route, body, dict(headers))
        response = self._connection.getresponse()
        content = response.read()
        if response.status != http.client.OK:
            raise ErrorStatus(response.status, _message(content))
        size = int(response.headers.get(HEADER_SIZE, len(content)))
        return content[:size], content[size:]


def _message(content: bytes) -> str:
    text = content.decode(errors="replace")
    try:
        return str(json.loads(text)["error"])
    except (ValueError, KeyError, TypeError):  # such as a proxy's error page
        return text
