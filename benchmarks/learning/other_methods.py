"""`megatron-rs` with two methods of arXiv:2504.11343 that the library does not offer, for `methods.py`.

    python benchmarks/learning/other_methods.py raft++ train ...
    python benchmarks/learning/other_methods.py reinforce_rej train ... model.rs.selection.method=maxrl

RAFT++'s loss is the mean over tokens of -min(ratio, 1.2), where the ratio compares a token's probability with that
before the step's first update; it needs packing and one process. Reinforce-Rej is MaxRL with weights of 1 and -1.
"""

import sys
from collections import deque
from collections.abc import Iterable, Mapping
from unittest import mock

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch

from nemo_aligner.algorithms.optimizer_batches import count_trained_rows
from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.commands.main import app
from nemo_aligner.layers.packed_forward import packed_forward
from nemo_aligner.layers.packing import Pack

FORWARD = "nemo_aligner.models.nlp.gpt.passes.packed_forward"
MAX_RATIO = 1.2


class ClippedTrainer(RSTrainer):
    def run_training(self, dataloader_iter: Iterable[Mapping]) -> tuple[float, dict]:
        batches = list(dataloader_iter)
        old_logprobs: deque[torch.Tensor] = deque()

        def record(model: torch.nn.Module, pack: Pack, query: None) -> torch.Tensor:
            old_logprobs.append(packed_forward(model, pack))
            return old_logprobs[-1]

        def clipped_ratios(model: torch.nn.Module, pack: Pack, query: None) -> torch.Tensor:
            return (packed_forward(model, pack) - old_logprobs.popleft()).exp().clamp(max=MAX_RATIO)

        self.model.prepare_for_training()
        with torch.no_grad(), mock.patch(FORWARD, record):
            for batch in filter(count_trained_rows, batches):
                self.model.get_loss_and_metrics(batch, forward_only=True)
        with mock.patch(FORWARD, clipped_ratios):
            return super().run_training(batches)


if __name__ == "__main__":
    patches = {
        "raft++": mock.patch("nemo_aligner.run.training.RSTrainer", ClippedTrainer),
        "reinforce_rej": mock.patch("nemo_aligner.sampling.advantages.advantages", return_value=(1.0, -1.0)),
    }
    with patches[sys.argv.pop(1)]:
        app()
