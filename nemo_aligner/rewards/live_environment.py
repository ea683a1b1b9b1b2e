"""Lets a reward function query an environment that is still alive in its own worker process.

Attribute access and calls travel over a Unix socket. Plain values come back as copies; methods, and objects that cannot
be copied, such as a database connection, come back as proxies.
"""

import asyncio
import contextlib
import inspect
import io
import operator
import os
import pickle
import socket
import struct
import uuid
from collections.abc import Callable, Coroutine
from multiprocessing.connection import Connection, wait
from typing import Any

import cloudpickle

_OPERATIONS: dict[str, Callable[..., Any]] = {
    "__getattr__": getattr,
    "__setattr__": setattr,
    "__call__": lambda target, /, *arguments, **keywords: target(*arguments, **keywords),
    "__getitem__": operator.getitem,
    "__contains__": operator.contains,
    "__iter__": iter,
    "__next__": next,
    "__len__": len,
    "__bool__": bool,
    "__str__": str,
    "__enter__": lambda target: target.__enter__(),
    "__exit__": lambda target, kind, error: target.__exit__(kind, error, None),
}


class EnvironmentGone(RuntimeError):
    """The environment's process ended, or moved on to another episode, before the reward function was done."""


class _Pickler(cloudpickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if hasattr(type(value), "__del__"):
            raise pickle.PicklingError("a copy would release the original's resource when it is deleted")
        return super().reducer_override(value)


def pickled(value: object) -> bytes | None:
    """`value` as bytes; None if it cannot be pickled or contains an object with a finalizer."""
    buffer = io.BytesIO()
    try:
        _Pickler(buffer).dump(value)
    except Exception:  # objects raise all kinds of errors when they refuse
        return None
    return buffer.getvalue()


class EnvironmentServer:
    """Answers queries about one finished episode, in the thread that ran its tools.

    Args:
        run: waits for a coroutine in the environment's event loop.
    """

    def __init__(self, environment: object, run: Callable[[Coroutine], Any]):
        self.address = f"nemo_aligner-{uuid.uuid4().hex}"
        self._objects, self._run = [environment], run
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.bind(f"\0{self.address}")  # an abstract address leaves no file behind when the worker is killed
        self._socket.listen()

    def serve_until(self, connection: Connection) -> None:
        """Answer queries until `connection` is readable, then close."""
        with self._socket:
            while connection not in wait([connection, self._socket]):
                with contextlib.suppress(EOFError, OSError), _connection(self._socket.accept()[0]) as client:
                    client.send(self._answer(client.recv_bytes()))

    def _answer(self, request: bytes) -> tuple[str, Any, bool]:
        """The kind of the result, the result, and whether it came from a coroutine."""
        try:
            index, operation, arguments, keywords = pickle.loads(request)
            value = _OPERATIONS[operation](self._objects[index], *arguments, **keywords)
            was_awaited = inspect.iscoroutine(value)
            value = self._run(value) if was_awaited else value
        except Exception as error:
            return "error", pickled(error) or pickled(RuntimeError(f"{type(error).__name__}: {error}")), False
        copy = None if callable(value) or operation == "__iter__" else pickled(value)
        if copy is not None:
            return "copy", copy, was_awaited
        self._objects.append(value)
        return "proxy", len(self._objects) - 1, was_awaited


class Proxy:
    """An object in an environment's process; index 0 is the environment itself."""

    def __init__(self, address: str, index: int = 0):
        object.__setattr__(self, "_location", (address, index))


def _forward(operation: str) -> Callable[..., Any]:
    def method(self: Proxy, /, *arguments: object, **keywords: object) -> Any:
        address, index = vars(self)["_location"]
        arguments = arguments[:2] if operation == "__exit__" else arguments  # a traceback cannot be pickled
        kind, result, was_awaited = _request(address, cloudpickle.dumps((index, operation, arguments, keywords)))
        if kind == "error":
            raise pickle.loads(result)
        value = Proxy(address, result) if kind == "proxy" else pickle.loads(result)
        return asyncio.sleep(0, value) if was_awaited else value

    return method


for _operation in _OPERATIONS:
    setattr(Proxy, _operation, _forward(_operation))


def _request(address: str, request: bytes) -> tuple[str, Any, bool]:
    try:
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(f"\0{address}")
            with _connection(client) as server:
                server.send_bytes(request)
                return server.recv()
    except (EOFError, OSError):
        raise EnvironmentGone("the episode's environment is no longer running") from None


def _connection(peer: socket.socket) -> Connection:
    """Take over a connected socket. Messages are pickles, so the other end must belong to the same user."""
    with peer:
        _, uid, _ = struct.unpack("iII", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII")))
        if uid != os.geteuid():
            raise PermissionError(f"the peer belongs to user {uid}")
        peer.setblocking(True)  # user code may have set a default timeout
        return Connection(peer.detach())
