"""A small Hugging Face hub on this machine, which answers as huggingface.co does."""

import contextlib
import hashlib
import itertools
import json
import re
from collections.abc import Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import unquote

from huggingface_hub import constants

Repositories = Mapping[str, Mapping[str, Mapping[str, bytes]]]  # name -> branch -> file -> content


def commit(branch: str) -> str:
    return hashlib.sha1(branch.encode()).hexdigest()


@contextlib.contextmanager
def serving(
    repositories: Repositories, cache: Path, monkeypatch, gated: str = "", refuse=lambda path: False
) -> Iterator[list[str]]:
    """Context manager: `huggingface_hub` has this hub, and an empty cache. Yields the files that were fetched.

    Names of data sets begin with "datasets/". The files of `gated` are not given away. Where there is a branch "moved",
    "main" is there each second time that it is asked for. Paths for which `refuse` is true get HTTP 429.
    """
    fetched: list[str] = []
    places_of_main = itertools.cycle(["main", "moved"])

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            path = unquote(self.path).removeprefix("/").partition("?")[0]
            if refuse(path):
                self.answer(429, {})
                return
            if re.fullmatch(r"api/.+/tree/\w+/.+", path):  # no repository has subfolders
                self.answer(404, {"X-Error-Code": "EntryNotFound"})
                return
            if tree := re.fullmatch(r"api/(?:models/)?(.+)/tree/(\w+)", path):
                self.list_tree(*tree.groups())
                return
            if path.startswith("api/"):
                path, _, branch = path.removeprefix("api/").removeprefix("models/").partition("/revision/")
                self.list_files(path, branch or "main")
                return
            name, revision, file = re.fullmatch(r"(.+)/resolve/(\w+)/(.+)", path).groups()
            fetched.append(file)
            if name == gated:
                self.answer(403, {"X-Error-Code": "GatedRepo"})
                return
            branch = next((branch for branch in repositories[name] if revision in (branch, commit(branch))), None)
            if branch is None:
                self.answer(404, {"X-Error-Code": "RevisionNotFound"})
                return
            if (content := repositories[name][branch].get(file)) is None:
                self.answer(404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit(branch)})
                return
            etag = hashlib.sha256(content).hexdigest()
            self.answer(200, {"ETag": f'"{etag}"', "X-Repo-Commit": commit(branch)}, content)

        do_HEAD = do_GET

        def list_tree(self, name: str, revision: str) -> None:
            files = next(files for branch, files in repositories[name].items() if commit(branch) == revision)
            entries = [
                {"type": "file", "path": file, "size": len(content), "oid": hashlib.sha256(content).hexdigest()}
                for file, content in files.items()
            ]
            self.answer(200, {}, json.dumps(entries).encode())

        def list_files(self, name: str, revision: str) -> None:
            branches = repositories.get(name)
            if revision == "main" and "moved" in (branches or ()):
                revision = next(places_of_main)
            branch = next((branch for branch in branches or () if revision in (branch, commit(branch))), None)
            if branch is None:
                error = "RepoNotFound" if branches is None else "RevisionNotFound"
                self.answer(401 if branches is None else 404, {"X-Error-Code": error})
                return
            files = [{"rfilename": file} for file in branches[branch]]
            self.answer(200, {}, json.dumps({"id": name, "sha": commit(branch), "siblings": files}).encode())

        def answer(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
            self.send_response(status)
            for key, value in {**headers, "Content-Length": str(len(body))}.items():
                self.send_header(key, value)
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        def log_message(self, *_):
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    url = f"http://127.0.0.1:{server.server_port}"
    monkeypatch.setattr(constants, "ENDPOINT", url)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url + "/{repo_id}/resolve/{revision}/{filename}")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(cache))
    monkeypatch.setattr("transformers.utils.hub._hf_api", None)  # this shared client keeps its first endpoint
    try:
        yield fetched
    finally:
        server.shutdown()
        server.server_close()


@contextlib.contextmanager
def offline(monkeypatch) -> Iterator[None]:
    """Context manager in which `huggingface_hub` is told not to ask any hub."""
    with monkeypatch.context() as changed:
        changed.setattr(constants, "HF_HUB_OFFLINE", True)
        yield
