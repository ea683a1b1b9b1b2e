"""A server that closes each connection, and its statistics."""

import http.client
import json
import threading
import time

import numpy as np

from nemo_aligner.servers import endpoint, http_client, http_server
from nemo_aligner.servers.wire import TensorSpec


def test_slow_answer_after_reconnect_is_awaited_and_counted(monkeypatch):
    monkeypatch.setattr(http_client, "READY_TIMEOUT_S", 0.2)
    monkeypatch.setattr(http_server._Handler, "protocol_version", "HTTP/1.0")
    specs, requests = [TensorSpec("x", (1,), np.int64)], endpoint._Requests(0, 1)

    def slow_echo(inputs):
        time.sleep(0.4)
        return inputs

    with http_server.HttpServer("127.0.0.1", 0, {"name": "m"}, specs, specs, requests.ask) as server, server.running():
        threading.Thread(target=requests.answer_next, args=(slow_echo, server.statistics), daemon=True).start()
        with http_client.ModelConnection(*server.server_address, "m", 30) as connection:
            assert connection.is_ready()
            assert connection.infer({"x": np.array([[1], [2]])})["x"].tolist() == [[1], [2]]
        client = http.client.HTTPConnection(*server.server_address)
        client.request("GET", "/v2/models/m/stats")
        (stats,) = json.load(client.getresponse())["model_stats"]
    assert (stats["inference_count"], stats["execution_count"]) == (2, 1)
    assert stats["inference_stats"]["success"]["ns"] >= 0.4e9
