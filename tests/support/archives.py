"""Take `.nemo` archives apart, and rebuild them with damaged or hostile parts."""

import io
import pickle
from pathlib import Path

import torch

WEIGHTS = "model_weights"


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def write_folder(path: Path, files: dict[str, bytes]) -> Path:
    for name, content in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(content)
    return path


class Evil:
    def __reduce__(self):
        return open, ("ran", "w")


def saved(value) -> bytes:
    content = io.BytesIO()
    torch.save(value, content)
    return content.getvalue()


def with_part(files: dict[str, bytes], ending: str, content: bytes) -> dict[str, bytes]:
    """The files with new content for the part whose name ends in `ending`, appended to the file of the old one."""
    metadata = pickle.loads(files[f"{WEIGHTS}/.metadata"])
    (place,) = (place for index, place in metadata.storage_data.items() if index.fqn.endswith(ending))
    name = f"{WEIGHTS}/{place.relative_path}"
    place.offset, place.length = len(files[name]), len(content)
    return {**files, name: files[name] + content, f"{WEIGHTS}/.metadata": pickle.dumps(metadata)}
