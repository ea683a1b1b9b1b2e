"""Identifies a local model by its content, quickly enough for every start. Imports neither torch nor NeMo."""

import hashlib
from pathlib import Path

from nemo_aligner.checkpoint.hf_weights.model_paths import is_run
from nemo_aligner.run.loading.model_cache import files_of
from nemo_aligner.run.loading.pretrained import locate

_SUFFIXES = {".safetensors", ".bin", ".gguf", ".distcp", ".pt", ".jinja"}
_NAMES = {"config.json", "adapter_config.json", "tokenizer.json", "tokenizer_config.json"}
_NUM_BLOCKS = 512  # of each file; training changes nearly all weights, so a sample tells two models apart
_BLOCK_BYTES = 2**15


def model_digest(name: str | None) -> str | None:
    """Return a digest of the file or the model's folder at a path; None if there is none, as for a name on the Hub.

    It covers the weights, the config and the tokenizer. A file above 16 MiB is sampled at evenly spaced places.
    """
    if name is None or not (path := Path(name)).exists():
        return None
    if is_run(path):
        path = locate(path)
    files = [file for file in files_of(path) if file == path or file.suffix in _SUFFIXES or file.name in _NAMES]
    digest = hashlib.sha256()
    for file in files:
        size = file.stat().st_size
        digest.update(str(size).encode())
        with open(file, "rb") as content:
            for start in range(0, size, max(_BLOCK_BYTES, size // _NUM_BLOCKS)):
                content.seek(start)
                digest.update(content.read(_BLOCK_BYTES))
    return digest.hexdigest() if files else None
