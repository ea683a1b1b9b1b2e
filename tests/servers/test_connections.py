"""The reward server's HTTP layer, with a client that has to reconnect."""

import gzip
import http.client
import json
import threading
import time

import numpy as np
import pytest

from nemo_aligner.servers import endpoint, http_client, http_server
from nemo_aligner.servers.wire import TensorSpec

BODY = json.dumps({"inputs": [{"name": "x", "datatype": "INT64", "shape": [2, 1], "data": [1, 2]}]}).encode()


@pytest.fixture
def port():
    """Of a server that echoes one request, slowly."""
    specs, requests = [TensorSpec("x", (1,), np.int64)], endpoint._Requests(0, 1)

    def slow_echo(inputs):
        time.sleep(0.4)
        return inputs

    server = http_server.HttpServer({"name": "m"}, specs, specs, requests.submit)
    threading.Thread(target=requests.answer_next, args=(slow_echo, server.statistics), daemon=True).start()
    with server.running("127.0.0.1", 0) as port:
        yield port


def ask(port, method, route, body=None, headers=()):
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
    client.request(method, route, body, dict(headers))
    response = client.getresponse()
    return response.status, json.load(response)


def test_slow_answer_after_reconnect_is_awaited_and_counted(port, monkeypatch):
    with http_client.ModelConnection("127.0.0.1", port, "m", 30) as connection:
        assert connection.is_ready()
        monkeypatch.setattr(connection._connection, "timeout", 0.2)
        connection._connection.close()  # as http.client does when a server closes the connection
        assert connection.infer({"x": np.array([[1], [2]])})["x"].tolist() == [[1], [2]]
    (stats,) = ask(port, "GET", "/v2/models/m/versions/1/stats")[1]["model_stats"]
    assert (stats["inference_count"], stats["execution_count"]) == (2, 1)
    assert stats["inference_stats"]["success"]["ns"] >= 0.4e9


@pytest.mark.parametrize("form", ["chunked", "gzip"])
def test_encoded_bodies(port, form):
    body, headers = (
        (iter([BODY[:9], BODY[9:]]), {}) if form == "chunked" else (gzip.compress(BODY), {"Content-Encoding": form})
    )
    status, answer = ask(port, "POST", "/v2/models/m/infer", body, headers)
    assert status == 200 and answer["outputs"][0]["data"] == [1, 2]


def test_the_size_limit_holds_after_decompression(monkeypatch, request):
    monkeypatch.setattr(http_server, "MAX_BODY_BYTES", 1000)
    port, body = request.getfixturevalue("port"), gzip.compress(BODY + b" " * 5000)
    assert ask(port, "POST", "/v2/models/m/infer", body, {"Content-Encoding": "gzip"})[0] == 413


def test_every_route(port):
    routes = ["", "/", "/health/live", "/health/ready", "/models/m", "/models/m/ready", "/models/m/versions/1/config"]
    assert {ask(port, "GET", f"/v2{route}")[0] for route in routes} == {200}
    assert {ask(port, "GET", route)[0] for route in ("/", "/v2/models/other", "/v2/models/m/infer")} == {404}


@pytest.mark.parametrize("route", ["", "/ready", "/config", "/versions/1", "/versions/1/ready", "/versions/1/config"])
def test_the_routes_of_tritons_protocol_answer(port, route):
    connection = http.client.HTTPConnection("127.0.0.1", port)
    for path in ("/v2", "/v2/health/live", "/v2/health/ready", f"/v2/models/m{route}"):
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.status == 200 and isinstance(json.load(response), dict)
