"""Installs the hook of `compat/imports.py` for programs that import NeMo or megatron-core before `nemo_aligner`.

This file is installed next to `nemo_aligner.pth`, which makes every Python process of the environment import it. It
therefore imports nothing until one of the two libraries is requested. Removal: with `compat/imports.py`.
"""

import sys


class _Trigger:
    has_fired = False

    def find_spec(self, fullname: str, path: object, target: object = None) -> None:
        if fullname in ("nemo", "megatron") and not self.has_fired and "nemo_aligner" not in sys.modules:
            self.has_fired = True
            _install_hook()


def _install_hook() -> None:
    """Install the import hook of `compat/imports.py`, without importing the package `nemo_aligner`.

    The file is loaded by its path, as importing the package would patch NeMo in programs that never asked for that.
    """
    from importlib.util import find_spec, module_from_spec, spec_from_file_location
    from pathlib import Path

    package = find_spec("nemo_aligner")
    if package is None or package.origin is None:  # the checkout of an editable install has moved
        return
    spec = spec_from_file_location("_nemo_aligner_imports", Path(package.origin).parent / "compat" / "imports.py")
    assert spec is not None and spec.loader is not None
    module = module_from_spec(spec)
    spec.loader.exec_module(module)
    module.install_hook()


sys.meta_path.insert(0, _Trigger())
