"""The training clock of both trainers. It stops while a snapshot of the weights is written."""

import argparse
import json
import time
from collections.abc import Iterable
from pathlib import Path

import psutil
import torch

READY, GO = "ready", "go"  # files in a run's folder


def trainer_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("model")
    parser.add_argument("run", type=Path, help="new folder within the one that holds the splits")
    parser.add_argument("seconds", type=float)
    parser.add_argument("snapshots", type=int)
    parser.add_argument("seed", type=int)
    parser.add_argument("settings", nargs="*", help="key=value")
    return parser.parse_args()


class Budget:
    """Create it right before the first step: the time until then counts as start-up. It waits for the run's turn."""

    def __init__(self, args: argparse.Namespace):
        self._args = args
        self._startup = time.time() - psutil.Process().create_time()
        (args.run / READY).touch()
        while not (args.run / GO).exists():
            time.sleep(0.1)
        self._start, self._num_intervals = time.monotonic(), 0
        self._snapshots: list[dict[str, float]] = []

    def end_step(self, step: int, weights: Iterable[tuple[str, torch.Tensor]]) -> bool:
        """Save `weights`, which have Hugging Face names, if a snapshot is due. Returns whether the time is up."""
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        args, seconds = self._args, time.monotonic() - self._start
        num_intervals = int(seconds / args.seconds * args.snapshots)
        if num_intervals > self._num_intervals:
            torch.save({name: tensor.detach().bfloat16().cpu() for name, tensor in weights}, args.run / f"{step}.pt")
            self._snapshots.append({"step": step, "seconds": round(seconds, 1)})
            record = {"settings": args.settings, "startup": round(self._startup, 1), "snapshots": self._snapshots}
            (args.run / "training.json").write_text(json.dumps(record))
            self._start, self._num_intervals = time.monotonic() - seconds, num_intervals
        return seconds >= args.seconds
