"""Intercepting renames, whether they go through `os` or `pathlib`."""

import os
from pathlib import Path


def wrap_renames(monkeypatch, wrap) -> None:
    """Replace `os.rename` and `os.replace` by what `wrap` makes of each."""
    for name in ("rename", "replace"):
        monkeypatch.setattr(os, name, wrap(getattr(os, name)))
        if hasattr(Path, "_accessor"):  # Python 3.10 binds these functions on import
            monkeypatch.setattr(Path._accessor, name, getattr(os, name))
