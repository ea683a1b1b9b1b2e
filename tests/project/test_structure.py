"""The folders of the package depend on each other in one direction; `pyproject.toml` says in which."""

import subprocess
import sys
from pathlib import Path


def test_folders_import_only_what_stands_below_them():
    linter = subprocess.run([Path(sys.executable).with_name("lint-imports")], capture_output=True, text=True)
    assert linter.returncode == 0, linter.stdout
