"""llama.cpp's converter and server, and Ollama, as `make test-exhaustive` installs them."""

import contextlib
import os
import subprocess
import sys
import time

import httpx

from tests.support.launch import REPOSITORY
from tests.support.ports import free_port

PROGRAMS = REPOSITORY / ".servers/bin"
CONVERTER = REPOSITORY / ".servers/converter/bin/convert_hf_to_gguf.py"


def to_gguf(export):
    """Convert an export into the file that its Modelfile names."""
    file = export / "model.gguf"
    subprocess.run([sys.executable, CONVERTER, export, "--outfile", file, "--outtype", "f16"], check=True)
    return file


@contextlib.contextmanager
def _serving(command, port, health, variables=None):
    client = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=300, trust_env=False)
    with client, subprocess.Popen(command, env=os.environ | (variables or {})) as process:
        try:
            while not _is_ready(client, health):
                assert process.poll() is None, f"{command} has ended"
                time.sleep(0.1)
            yield client
        finally:
            process.terminate()


def _is_ready(client, path):
    with contextlib.suppress(httpx.TransportError):
        return client.get(path).is_success


def llama_server(gguf, *options):
    """Context manager for a client of llama-server."""
    port = free_port()
    command = [PROGRAMS / "llama-server", "-m", gguf, "--jinja", "--port", str(port), "-c", "2048", "-t", "1", *options]
    return _serving(command, port, "/health")


def ollama_server(home):
    """Context manager for a client of an Ollama server that keeps its files in `home`."""
    port = free_port()
    variables = {"HOME": str(home), "OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1"}
    return _serving([PROGRAMS / "ollama", "serve"], port, "/api/version", variables)


def ollama_create(client, name, modelfile):
    variables = os.environ | {"OLLAMA_HOST": str(client.base_url)}
    subprocess.run([PROGRAMS / "ollama", "create", name, "-f", modelfile], env=variables, check=True)


def post(client, path, **body):
    response = client.post(path, json=body)
    assert response.is_success, response.text
    return response.json()
