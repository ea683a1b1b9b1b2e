"""Seconds that short calls take from start to exit, for several checkouts in alternating runs, and for transformers.

    python -m benchmarks.commands.waiting ../release . --model HuggingFaceTB/SmolLM2-135M-Instruct

The model must be in the hub's cache. Each checkout first trains it for one small step, to have a run and an export.
"""

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

ORDERS = Path(__file__).resolve().parents[2] / "examples/orders"
COMMAND = ["-m", "nemo_aligner"]
REWARD = ["--prompts", "prompts.jsonl", "--reward", f"{ORDERS}/reward.py:is_right", "--max-length", "32"]
TRAINING = [*REWARD, "--validation", "validation.jsonl", "--batch-size", "2", "--max-steps", "1", "-n", "2"]
LOAD_POLICY = "import sys, nemo_aligner; nemo_aligner.load_policy(sys.argv[1])"
FROM_PRETRAINED = (
    "import sys; from transformers import AutoModelForCausalLM, AutoTokenizer; "
    "AutoModelForCausalLM.from_pretrained(sys.argv[1], dtype='float32'); AutoTokenizer.from_pretrained(sys.argv[1])"
)


def timed(checkout: Path, folder: Path, *arguments: str) -> float:
    """Run Python in `folder` with the library of `checkout`, and return the seconds that it took."""
    environment = {**os.environ, "PYTHONPATH": str(checkout), "HF_ASSETS_CACHE": str(folder / "cache")}
    os.sync()  # or this call would wait for the files of the previous one
    started = time.monotonic()
    done = subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode != 0:
        raise SystemExit(f"{arguments} exited with {done.returncode}: {done.stderr}")
    return time.monotonic() - started


def time_calls(checkout: Path, folder: Path, model: str, skips_training: bool) -> Iterator[tuple[str, float]]:
    """Yield the name of each call and its seconds. `folder` is empty."""
    rows = (ORDERS / "train.jsonl").read_text().splitlines(keepends=True)
    (folder / "prompts.jsonl").write_text("".join(rows[:2]))
    (folder / "validation.jsonl").write_text("".join(rows[2:4]))
    (folder / "one.jsonl").write_text('{"prompt": "1 + 1?", "response": "2", "answer": "2"}\n')
    yield "transformers", timed(checkout, folder, "-c", FROM_PRETRAINED, model)
    for name in ("load_policy, first", "load_policy, cached"):
        yield name, timed(checkout, folder, "-c", LOAD_POLICY, model)
    shutil.rmtree(folder / "cache")
    yield "train --dry-run", timed(checkout, folder, *COMMAND, "train", model, *TRAINING, "--dry-run")
    yield "score", timed(checkout, folder, *COMMAND, "score", "one.jsonl", "--reward", "math")
    if skips_training:
        return
    timed(
        checkout,
        folder,
        *COMMAND,
        "train",
        model,
        *TRAINING,
        "--run",
        "run",
        "--output",
        "export",
        "--precision=float32",
    )
    yield "convert RUN FOLDER", timed(checkout, folder, *COMMAND, "convert", "run", "converted")
    yield "evaluate EXPORT", timed(checkout, folder, *COMMAND, "evaluate", "export", *REWARD, "-n", "1")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkouts", nargs="+", type=Path, help="the first is the baseline")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--no-training", action="store_true", help="leave out the calls that need a run")
    arguments = parser.parse_args()
    seconds: dict[str, dict[Path, list[float]]] = defaultdict(lambda: defaultdict(list))
    for checkout in arguments.checkouts * arguments.repeats:
        with tempfile.TemporaryDirectory() as folder:
            for name, value in time_calls(checkout.resolve(), Path(folder), arguments.model, arguments.no_training):
                seconds[name][checkout].append(value)
    print_medians(seconds, arguments.checkouts[0])


def print_medians(seconds: dict[str, dict[Path, list[float]]], first: Path) -> None:
    """Print each call's median for each checkout, and its ratio to that of the `first`."""
    for name, by_checkout in seconds.items():
        baseline = statistics.median(by_checkout[first])
        for checkout, values in by_checkout.items():
            median, all_runs = statistics.median(values), " ".join(f"{value:.2f}" for value in values)
            print(f"{name:30} {checkout}: median {median:6.2f} s, ratio {median / baseline:.2f}   ({all_runs})")


if __name__ == "__main__":
    main()
