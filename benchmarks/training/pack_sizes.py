"""Time and peak memory of whole steps with the planned pack size and with others, on a GPU with limited memory.

    python -m benchmarks.training.pack_sizes FOLDER --tokenizer TOKENIZER --model 1.7b --gpu-gib 48 \\
        [--lora] [key=value ...]

The model has random weights, and the lengths are GSM8K's. One run of `megatron-rs train` changes its pack size from
step to step. "null" is the size of two padded sequences. The sampling time shows whether the packs of the step before
have cost the KV cache any memory.
"""

import argparse
import dataclasses
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from unittest import mock

import nemo_aligner.compat.quiet_imports  # noqa: F401  must come first: it silences the imports below

# isort: split
import torch

from benchmarks.support.report import hardware
from benchmarks.support.turns import wait_for_turn
from benchmarks.training import whole_run
from nemo_aligner.algorithms.rs import RSTrainer
from nemo_aligner.commands.main import app

ON_GPU = torch.cuda.is_available()


def clock() -> float:
    if ON_GPU:
        torch.cuda.synchronize()
    return time.perf_counter()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="where all is written")
    parser.add_argument("--tokenizer", required=True)
    parser.add_argument("--model", choices=whole_run.MODELS, default="1.7b")
    parser.add_argument("--gpu-gib", type=float, help="the memory that torch may take")
    parser.add_argument("--prompts", type=int, default=96, help="per step; the best of four responses is trained on")
    parser.add_argument(
        "--sizes", nargs="+", default=["null", "null", "null", "planned", "planned", "planned", "8192", "16384"]
    )
    args, settings = parser.parse_known_args()
    if args.gpu_gib:
        torch.cuda.set_per_process_memory_fraction(whole_run.share_of_gpu(args.gpu_gib))
    lengths = whole_run.LENGTHS["gsm8k"]
    whole_run.write_inputs(args.folder, whole_run.MODELS[args.model], args.tokenizer, 10 * args.prompts, lengths)

    class CyclingTrainer(RSTrainer):
        def fit(self) -> None:
            self.planned = self.model.packed_passes.settings.max_tokens_per_pack
            wait_for_turn()
            print(f"{hardware()}\nplanned: {self.planned}; the first step warms up", flush=True)
            self.ended_at = clock()
            super().fit()

        def run_training(self, dataloader_iter: Iterable[Mapping]) -> tuple[float, dict]:
            passes, name = self.model.packed_passes, args.sizes[self.step]
            size = int(name) if name.isdigit() else {"null": None, "planned": self.planned}[name]
            passes.settings = dataclasses.replace(passes.settings, max_tokens_per_pack=size)
            passes._backoff.num_halvings, start = 0, clock()
            if ON_GPU:
                torch.cuda.reset_peak_memory_stats()
            result = super().run_training(dataloader_iter)
            sampling, self.ended_at = start - self.ended_at, clock()
            peak = torch.cuda.max_memory_allocated() / whole_run.GIB if ON_GPU else 0
            num_tokens = sum(pack.tokens_1T.size(1) for pack in passes._packs)
            print(
                f"size {name:>7}: sampling {sampling:5.2f} s, training {self.ended_at - start:5.2f} s, {num_tokens:,} "
                f"tokens in {len(passes._packs):3} packs, peak {peak:.1f} GiB, halvings {passes._backoff.num_halvings}",
                flush=True,
            )
            return result

    command = [
        *whole_run.train_arguments(args.folder, lengths), f"model.rs.num_rollout_samples={args.prompts}",
        "model.rs.num_rollouts_per_prompt=4", f"trainer.rs.max_steps={len(args.sizes)}", "model.optim.lr=1e-9",
        "model.rs.memory.reserved_gib=0", "trainer.rs.val_check_interval=0", "trainer.rs.report=False",
        "exp_manager.create_checkpoint_callback=False", *settings,
    ]  # fmt: skip
    with mock.patch("nemo_aligner.run.training.RSTrainer", CyclingTrainer):
        app(command)


if __name__ == "__main__":
    main()
