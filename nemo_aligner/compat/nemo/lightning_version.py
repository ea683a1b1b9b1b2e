"""Lets NeMo 2.0.0's strategy accept the argument `weights_only`, which Lightning 2.6 passes to `load_checkpoint`.

Removal: with a NeMo that supports Lightning 2.6.
"""

import functools
from pathlib import Path
from typing import Any


def apply() -> None:
    """Patch `NLPDDPStrategy.load_checkpoint` to accept and ignore `weights_only`. Torch's default, True, applies."""
    from nemo.collections.nlp.parts.nlp_overrides import NLPDDPStrategy

    original = NLPDDPStrategy.load_checkpoint
    if hasattr(original, "__wrapped__"):
        return

    @functools.wraps(original)
    def load_checkpoint(self: Any, checkpoint_path: str | Path, weights_only: bool | None = None) -> dict[str, Any]:
        return original(self, checkpoint_path)

    NLPDDPStrategy.load_checkpoint = load_checkpoint
