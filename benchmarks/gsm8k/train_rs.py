"""`megatron-rs train` for a time budget, without validation or checkpoints."""

from collections.abc import Iterable, Iterator, Mapping
from unittest import mock

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch

from benchmarks.gsm8k import task
from benchmarks.gsm8k.budget import Budget, trainer_arguments
from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.commands.main import app
from nemo_aligner.convert.name_map import LLAMA, unpacked


def main() -> None:
    args = trainer_arguments()

    class TimedTrainer(RSTrainer):
        def fit(self) -> None:
            self.budget = Budget(args)
            super().fit()

        def run_training(self, dataloader_iter: Iterable[Mapping]) -> tuple[float, dict]:
            result = super().run_training(dataloader_iter)
            if self.budget.end_step(self.step + 1, self.hf_weights()):
                self.max_steps = self.step + 1
            return result

        def hf_weights(self) -> Iterator[tuple[str, torch.Tensor]]:
            heads = self.model.cfg.num_attention_heads, self.model.cfg.num_query_groups
            for name, parameter in self.model.get_model_module_list()[0].named_parameters():
                yield from unpacked(name, parameter, LLAMA, *heads)

    command = [
        "train", args.model, "--prompts", args.run.parent / "train.jsonl", "--reward", f"{task.__file__}:reward",
        "--validation", args.run.parent / "validation.jsonl", "--run", args.run / "run", f"model.seed={args.seed}",
        f"model.rs.length_params.max_length={task.MAX_LENGTH}", "model.rs.accept.at_least=1", "trainer.devices=1",
        "trainer.rs.max_steps=2000", "trainer.rs.val_check_interval=0", "trainer.rs.report=False",
        "exp_manager.create_checkpoint_callback=False", *args.settings,
    ]  # fmt: skip
    with mock.patch("nemo_aligner.run.training.RSTrainer", TimedTrainer):
        app(list(map(str, command)))


if __name__ == "__main__":
    main()
