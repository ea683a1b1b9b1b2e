"""Reward against KL after three minutes with a reward model: `megatron-rs train` against TRL's GRPO, on a CPU.

    python -m benchmarks.sentiment FOLDER    # in an environment with trl and matplotlib

Each trainer first tries its configurations on a validation split of the training prompts, and keeps the one with the
highest reward at a KL of at most 5. Only then are new seeds trained and scored on the test prompts. Runs go one at a
time, and FOLDER/results.jsonl gets a line for each; those that it has are not repeated.
"""

import argparse
import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.sentiment import figure, task
from benchmarks.sentiment.evaluate import evaluate

MOST_KL = 5.0  # nats per response
_RAFT = "-n 4 --lora model.optim.betas=[0.5,0.98]"
CANDIDATES = {
    "rs": [
        f"{_RAFT} --lr 5e-4 --kl-penalty 0.07",
        f"{_RAFT} --lr 4e-4 --kl-penalty 0.05",
        f"{_RAFT} --lr 8e-4 --kl-penalty 0.07 --max-steps 30 model.optim.sched.min_lr=5e-5",
        f"{_RAFT} --lr 7e-4 --kl-penalty 0.05 --max-steps 30 model.optim.sched.min_lr=1e-4",
        f"{_RAFT} --lr 2.5e-4 --kl-penalty 0.02",
    ],
    "grpo": [
        "num_generations=4 gradient_accumulation_steps=1 adam_beta1=0.5 learning_rate=5e-5",
        "num_generations=4 gradient_accumulation_steps=1 adam_beta1=0.5 learning_rate=1e-4",
        "num_generations=4 gradient_accumulation_steps=2 adam_beta1=0.5 learning_rate=1e-4",
        "num_generations=4 gradient_accumulation_steps=1 adam_beta1=0.5 learning_rate=6e-4 lora_rank=32 beta=0.02",
    ],
}


def command(args: argparse.Namespace, trainer: str, settings: str, seed: int, run: Path) -> list[object]:
    """It writes a Hugging Face model to `run`/model."""
    if trainer == "grpo":
        module = "benchmarks.sentiment.train_grpo"
        return [sys.executable, "-m", module, args.folder, run, args.seconds, seed, *shlex.split(settings)]
    return [
        Path(sys.executable).with_name("megatron-rs"), "train", task.POLICY, "--prompts", args.folder / "train.jsonl",
        "--validation", args.folder / "validation.jsonl", "--reward", task.CLASSIFIER,
        "--kwargs", "{label: POSITIVE, reads: joined}", *(f"--end={stop}" for stop in task.STOPS),
        "--max-length", task.MAX_LENGTH, "--train-on-truncated", "--max-minutes", args.seconds / 60, "--seed", seed,
        "--run", run / "run", "--output", run / "model", "trainer.rs.val_check_interval=0", "trainer.rs.report=False",
        *shlex.split(settings),
    ]  # fmt: skip


def result(args: argparse.Namespace, trainer: str, settings: str, seed: int, split: str) -> dict[str, Any]:
    """The line of one run, which is trained and scored unless the folder has it."""
    key = {"trainer": trainer, "settings": settings, "seed": seed, "split": split, "seconds": args.seconds}
    results, run = args.folder / "results.jsonl", args.folder / "current"
    for line in figure.read(results) if results.exists() else ():
        if key.items() <= line.items():
            return line
    model, num_steps = task.POLICY, 0
    if trainer != "untrained":
        shutil.rmtree(run, ignore_errors=True)
        run.mkdir()
        with (run / "log.txt").open("w") as log:
            subprocess.run(
                list(map(str, command(args, trainer, settings, seed, run))), stdout=log, stderr=log, check=True
            )
        model, num_steps = (
            str(run / "model"),
            len(re.findall(r"^step +\d+/", (run / "log.txt").read_text(), re.MULTILINE)),
        )
    line = {**key, "steps": num_steps, **evaluate(model, task.read_split(args.folder, split))}
    with results.open("a") as file:
        print(json.dumps(line), file=file)
    print(json.dumps(line), flush=True)
    return line


def tune(args: argparse.Namespace, trainer: str) -> str:
    lines = [result(args, trainer, settings, 0, "validation") for settings in CANDIDATES[trainer]]
    return max(lines, key=lambda line: (-max(line["kl"][0], MOST_KL), line["reward"][0]))["settings"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    for split in ("train", "test"):
        default = f"cornell-movie-review-data/rotten_tomatoes:{split}"
        parser.add_argument(f"--{split}", default=default, help="dataset name or file, with a column text")
    for trainer in CANDIDATES:
        parser.add_argument(f"--{trainer}", metavar="SETTINGS", help="use these settings instead of tuning")
    parser.add_argument("--seeds", nargs="*", type=int, default=[1, 2, 3], help="none: only tune")
    parser.add_argument("--seconds", type=int, default=180, help="of training in each run")
    args = parser.parse_args()
    args.folder.mkdir(parents=True, exist_ok=True)
    task.write_splits(args.train, args.test, args.folder)
    best = {trainer: getattr(args, trainer) or tune(args, trainer) for trainer in CANDIDATES}
    for seed in args.seeds:
        for trainer, settings in {"untrained": "", **best}.items():
            result(args, trainer, settings, seed if settings else 0, "test")
    figure.draw(figure.read(args.folder / "results.jsonl")).savefig(args.folder / "sentiment.png", dpi=150)


if __name__ == "__main__":
    main()
