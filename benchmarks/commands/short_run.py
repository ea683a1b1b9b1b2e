"""Seconds that a short run spends around sampling and updates, for several checkouts in alternating runs.

    python -m benchmarks.commands.short_run ../release . --model HuggingFaceTB/SmolLM2-135M-Instruct

Each validation has 64 prompts of the quickstart, or with --long-prompts 16 of about 400 tokens that share no opening.
"""

import argparse
import json
import shutil
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from benchmarks.commands.waiting import COMMAND, ORDERS, print_medians, timed
from nemo_aligner.convert.hub import local_model

REWARD = ["--reward", f"{ORDERS}/reward.py:is_right", "--max-length", "32"]
# Runs the command until its first validation has ended. It imports no more than the command does by then.
UNTIL_VALIDATED = """
import os, sys, time
from wrapt import when_imported
from nemo_aligner.commands.main import console_script

@when_imported("nemo_aligner.algorithms.validation")
def measure(module):
    validate = module.Validator.run

    def timed(*arguments):
        cpu_seconds, started = time.process_time(), time.monotonic()
        validate(*arguments)
        open("times.txt", "w").write(f"{cpu_seconds} {time.monotonic() - started}")
        os._exit(0)

    module.Validator.run = timed

sys.argv[0] = "megatron-rs"
console_script()
"""
TINY_POLICY = """
import time
from nemo_aligner.testing import tiny_policy

tiny_policy()
for seeds in ([1] * 5, range(2, 7)):
    started = time.monotonic()
    for seed in seeds:
        tiny_policy(None, f"++model.seed={seed}")
    print((time.monotonic() - started) / 5, file=open("times.txt", "a"))
"""


def write_prompts(folder: Path, are_long: bool) -> None:
    rows = [json.loads(line) for line in (ORDERS / "validation.jsonl").read_text().splitlines()]
    if are_long:
        orders = [row["messages"][-1]["content"] for row in rows]
        texts = [" ".join(orders[first : first + 32]) for first in range(16)]
        rows = [{**row, "messages": text} for row, text in zip(rows, texts, strict=False)]
    (folder / "validation.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "two.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows[:2]))


def reported(checkout: Path, folder: Path, program: str, *arguments: str) -> list[float]:
    """Run a program, and return the numbers that it has written to times.txt."""
    (folder / "times.txt").unlink(missing_ok=True)
    timed(checkout, folder, "-c", program, *arguments)
    return [float(word) for word in (folder / "times.txt").read_text().split()]


def time_calls(checkout: Path, folder: Path, flags: list[str]) -> Iterator[tuple[str, float]]:
    """Yield the name of each wait and its seconds. `folder` has the prompts, and two copies of the model."""
    evaluate = *COMMAND, "evaluate", "first", "second", "--prompts", "two.jsonl", *REWARD
    converting = timed(checkout, folder, *evaluate)
    yield "conversions in evaluate", converting - timed(checkout, folder, *evaluate)
    train = "train", "first", "--prompts", str(ORDERS / "train.jsonl"), "--validation", "validation.jsonl", *REWARD
    train += "--keep", "1"
    names = "CPU seconds until the plan", "sampled and greedy validation"
    yield from zip(names, reported(checkout, folder, UNTIL_VALIDATED, *train, *flags), strict=True)
    names = "tiny_policy, same settings", "tiny_policy, new settings"
    yield from zip(names, reported(checkout, folder, TINY_POLICY), strict=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkouts", nargs="+", type=Path, help="the first is the baseline")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--long-prompts", action="store_true")
    parser.add_argument("--lora", action="store_true", help="for a model whose optimizer would not fit")
    arguments = parser.parse_args()
    model = local_model(arguments.model)
    seconds: dict[str, dict[Path, list[float]]] = defaultdict(lambda: defaultdict(list))
    for checkout in arguments.checkouts * arguments.repeats:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            write_prompts(folder, arguments.long_prompts)
            for copy in ("first", "second"):
                shutil.copytree(model, folder / copy)
            for wait, value in time_calls(checkout.resolve(), folder, ["--lora"] * arguments.lora):
                seconds[wait][checkout].append(value)
    print_medians(seconds, arguments.checkouts[0])


if __name__ == "__main__":
    main()
