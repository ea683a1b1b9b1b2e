"""Start a server in a process of its own and talk to it with tritonclient, on which PyTriton's client is built."""

import time
from collections.abc import Callable
from contextlib import contextmanager, suppress

import numpy as np
from tritonclient.http import InferenceServerClient, InferInput
from tritonclient.utils import np_to_triton_dtype

from tests.support.launch import start_fork
from tests.support.ports import free_port

MODEL = "reward_model"


class Client(InferenceServerClient):
    def infer_batch(self, **tensors: np.ndarray) -> dict[str, np.ndarray]:
        inputs = [
            InferInput(name, value.shape, np_to_triton_dtype(value.dtype)).set_data_from_numpy(value)
            for name, value in tensors.items()
        ]
        result = self.infer(MODEL, inputs)
        return {output["name"]: result.as_numpy(output["name"]) for output in result.get_response()["outputs"]}


def client(port: int) -> Client:
    return Client(f"127.0.0.1:{port}")


@contextmanager
def server_process(serve, *args):
    """Run `serve(port, *args)`, a function at the top of a module, in a process; yields (port, process) once ready."""
    port = free_port()
    process = start_fork(serve, port, *args)
    try:
        with client(port) as asker:
            wait_until_ready(asker, process.is_alive)
        yield port, process
    finally:
        process.terminate()
        process.join(30)
        process.kill()


def wait_until_ready(asker: Client, is_alive: Callable[[], bool], wait_s: float = 600) -> None:
    give_up = time.monotonic() + wait_s
    while True:
        with suppress(OSError):
            if asker.is_model_ready(MODEL):
                return
        assert is_alive() and time.monotonic() < give_up, "the server did not come up"
        time.sleep(0.2)


def tokens_request(*rows) -> dict[str, np.ndarray]:
    """`tokens` [B, S], padded with 0, and `sequence_lengths` [B, 1]."""
    width = max(map(len, rows))
    return {
        "tokens": np.array([[*row, *[0] * (width - len(row))] for row in rows]),
        "sequence_lengths": np.array([[len(row)] for row in rows]),
    }


def bytes_column(*texts: str | bytes) -> np.ndarray:
    """UTF-8 bytes [B, 1]."""
    rows = [[text.encode() if isinstance(text, str) else text] for text in texts]
    return np.array(rows, dtype=np.object_)
