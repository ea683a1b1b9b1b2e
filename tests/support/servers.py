"""llama.cpp's converter and server, and Ollama, as `make test-exhaustive` installs them."""

import contextlib
import json
import os
import subprocess
import sys
import time
import urllib.request

from tests.support.launch import REPOSITORY
from tests.support.ports import free_port

LLAMA_SERVER = REPOSITORY / ".servers/llama.cpp/bin/llama-server"
OLLAMA = REPOSITORY / ".servers/ollama/bin/ollama"
CONVERTER = REPOSITORY / ".servers/converter/bin/convert_hf_to_gguf.py"
_open = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def to_gguf(export):
    """Convert an export into the file that its Modelfile names."""
    file = export / "model.gguf"
    subprocess.run([sys.executable, CONVERTER, export, "--outfile", file, "--outtype", "f16"], check=True)
    return file


@contextlib.contextmanager
def _serving(command, port, health, variables=None):
    url = f"http://127.0.0.1:{port}"
    with subprocess.Popen(command, env=os.environ | (variables or {})) as process:
        try:
            while not _is_ready(url + health):
                assert process.poll() is None, f"{command} has ended"
                time.sleep(0.1)
            yield url
        finally:
            process.terminate()


def _is_ready(url):
    with contextlib.suppress(OSError), _open(url):
        return True


def llama_server(gguf, *options):
    """Context manager for the URL of llama-server."""
    port = free_port()
    command = [LLAMA_SERVER, "-m", gguf, "--jinja", "--port", str(port), "-c", "2048", "-t", "1", *options]
    return _serving(command, port, "/health")


def ollama_server(home):
    """Context manager for the URL of an Ollama server that keeps its files in `home`."""
    port = free_port()
    variables = {"HOME": str(home), "OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1"}
    return _serving([OLLAMA, "serve"], port, "/api/version", variables)


def ollama_create(url, name, modelfile):
    variables = os.environ | {"OLLAMA_HOST": url}
    subprocess.run([OLLAMA, "create", name, "-f", modelfile], env=variables, check=True)


def post(url, path, **body):
    request = urllib.request.Request(url + path, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with _open(request) as response:
        return json.load(response)


_IN_JAVASCRIPT = """
const { Template } = require("@huggingface/jinja");
const [source, contexts] = JSON.parse(require("fs").readFileSync(0, "utf8"));
console.log(JSON.stringify(contexts.map((context) => new Template(source).render(context))));
"""
_IN_MINIJINJA = """
import json, sys, minijinja
source, contexts = json.load(sys.stdin)
engine = minijinja.Environment(templates={"chat": source}, trim_blocks=%s, lstrip_blocks=%s)
print(json.dumps([engine.render_template("chat", **context) for context in contexts]))
"""
ENGINES = {
    "@huggingface/jinja": [REPOSITORY / ".servers/node/bin/node", "-e", _IN_JAVASCRIPT],
    "minijinja": [sys.executable, "-c", _IN_MINIJINJA % (True, True)],
    "minijinja as in TGI": [sys.executable, "-c", _IN_MINIJINJA % (False, False)],
}


def rendered_by(engine, source, contexts):
    """Render a template once with each dictionary of variables."""
    variables = os.environ | {"PYTHONPATH": "python"}
    given = json.dumps([source, contexts]).encode()
    return json.loads(subprocess.check_output(ENGINES[engine], input=given, cwd=REPOSITORY / ".servers", env=variables))
