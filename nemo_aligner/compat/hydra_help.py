"""Lets Hydra scripts start on Python 3.14, which rejects the non-string help text that Hydra 1.3 gives argparse.

Removal: with a Hydra whose `get_args_parser` works on Python 3.14.
"""

import argparse
import sys
from types import SimpleNamespace
from typing import Any


class _Parser(argparse.ArgumentParser):
    def add_argument(self, *names: str, **options: Any) -> argparse.Action:
        if "--shell-completion" in names:  # Hydra's own text would load all its plugins
            options["help"] = "Install or uninstall shell completion"
        return super().add_argument(*names, **options)


def apply(hydra_utils: Any) -> None:
    """Have the module `hydra._internal.utils` build its parser with a plain help text; other parsers are unchanged."""
    if sys.version_info >= (3, 14):
        hydra_utils.argparse = SimpleNamespace(**{**vars(argparse), "ArgumentParser": _Parser})
