"""Read and write JSON lines, and take a snapshot of the working directory."""

import json
from pathlib import Path


def files():
    """The content of each file, and None for each folder."""
    paths = (path for path in Path().rglob("*") if "__pycache__" not in path.parts)
    return {str(path): path.read_bytes() if path.is_file() else None for path in paths}


def read(path) -> list[dict]:
    return [json.loads(line) for line in Path(path).read_text().splitlines()]


def write(path, rows) -> None:
    Path(path).write_text("".join(json.dumps(row) + "\n" for row in rows))
