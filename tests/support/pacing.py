"""The GPU's scheduling path on a CPU."""

from dataclasses import replace

from nemo_aligner.generation import micro_batch
from nemo_aligner.generation.pacing import Pacing, pacing_for

LIKE_A_GPU = replace(pacing_for(has_kernels=True, weight_bytes=0), page_size=4, prefill_step=8, least_saved=32)


def pace(monkeypatch, pacing: Pacing = LIKE_A_GPU, **changes) -> None:
    """Engines that are made from now on have this pacing."""
    monkeypatch.setattr(micro_batch, "pacing_for", lambda *args: replace(pacing, **changes))
