"""Imports `nemo_aligner` before NeMo or megatron-core, which cannot be imported without its `compat/imports.py`.

This file is installed next to `nemo_aligner.pth`, which makes every Python process of the environment import it. It
therefore imports nothing until one of the two libraries is requested. Removal: with `compat/imports.py`.
"""

import sys


class _Trigger:
    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        if fullname in ("nemo", "megatron"):
            import nemo_aligner  # noqa: F401


sys.meta_path.insert(0, _Trigger())
