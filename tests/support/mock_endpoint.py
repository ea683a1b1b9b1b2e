"""A mock of an OpenAI-compatible server."""

import contextlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest


def reply(content, finish_reason="stop", **message):
    choice = {
        "index": 0,
        "finish_reason": finish_reason,
        "message": {"role": "assistant", "content": content, **message},
    }
    return 200, {"choices": [choice], "usage": {"prompt_tokens": 10, "completion_tokens": 3}}


def seeded(request):
    return reply(str(request["seed"] % 1000))


def is_control(request) -> bool:
    return request.get("prompt") == "1, 2," or request.get("messages", [{}])[-1].get("content") == "Say OK."


def error(status, message):
    return status, {"error": {"message": message}}


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.traffic.append(f"{self.path} {self.headers}")
        self._send(200, {"data": [{"id": name} for name in self.server.models]})

    def do_POST(self):
        server, request = self.server, json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        server.traffic.append(f"{self.path} {self.headers} {request}")
        if is_control(request):
            return self._send(*server.greet(request))
        with server.lock:
            server.requests.append({**request, "key": self.headers["Authorization"], "path": self.path})
            server.in_flight += 1
            server.most_in_flight = max(server.most_in_flight, server.in_flight)
        answer = server.answer(request)
        with server.lock:
            server.in_flight -= 1
        self._send(*answer)

    def _send(self, status, body):
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        with contextlib.suppress(ConnectionError):  # the client has given up
            self.end_headers()
            self.wfile.write(content)

    def log_message(self, *args):
        pass


@pytest.fixture
def server():
    """Set `answer`, a function from a request to a status and a body, and `greet` for control requests."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as mock:
        mock.requests, mock.lock, mock.in_flight, mock.most_in_flight = [], threading.Lock(), 0, 0
        mock.answer, mock.greet, mock.models = seeded, lambda request: reply("OK"), ["teacher"]
        mock.traffic = []  # every request as text, with its headers
        mock.url = f"http://127.0.0.1:{mock.server_port}/v1"
        threading.Thread(target=mock.serve_forever, args=(0.02,), daemon=True).start()
        yield mock
        mock.shutdown()
