"""GSM8K accuracy per minute of training: `megatron-rs train` against TRL's GRPO with vLLM, on one GPU.

    python -m benchmarks.gsm8k FOLDER                       # in an environment with trl and vllm
    python -m benchmarks.gsm8k FOLDER --split validation --samples 0 --seeds 1 --runs 'grpo learning_rate=3e-5'

The second form is for tuning, which must not see the test split. Finished runs in FOLDER are not repeated.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from benchmarks.gsm8k import task

# Name -> trainer and its settings.
RUNS = {
    "rs": ("train_rs", ["model.rs.max_rollouts_per_prompt=32"]),  # adaptive sampling, as with a built-in grader
    "random": ("train_rs", ["model.rs.selection.at_random=True"]),
    "grpo": ("train_grpo", []),
}


def train(args: argparse.Namespace, description: str, seed: int) -> Path:
    name, *overrides = description.split()
    run = args.folder / "_".join([name, *(each.rpartition("rs.")[2] for each in overrides), f"{args.seconds}s_{seed}"])
    if not (run / "finished").exists():
        shutil.rmtree(run, ignore_errors=True)
        run.mkdir()
        module, settings = RUNS[name]
        arguments = [args.model, run, args.seconds, args.snapshots, seed, *settings, *overrides]
        command = [sys.executable, "-m", f"benchmarks.gsm8k.{module}", *map(str, arguments)]
        print(f"training; the log is {run / 'log.txt'}", flush=True)
        with (run / "log.txt").open("w") as log:
            subprocess.run(command, stdout=log, stderr=log, check=True)
        (run / "finished").touch()
    return run


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct", help="of the Llama family")
    parser.add_argument("--train", default="openai/gsm8k:main:train", help="dataset name or file")
    parser.add_argument("--test", default="openai/gsm8k:main:test", help="dataset name or file")
    parser.add_argument("--runs", nargs="+", default=list(RUNS), help="each a name, optionally followed by settings")
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--seconds", type=int, default=180, help="of training in each run")
    parser.add_argument("--snapshots", type=int, default=6, help="points of the greedy accuracy curve")
    parser.add_argument("--split", choices=["test", "validation"], default="test")
    parser.add_argument("--samples", type=int, default=32, help="k of pass@k; 0 for greedy accuracy only")
    parser.add_argument("--limit", type=int, help="evaluate only this many problems, to rehearse")
    args = parser.parse_args()
    os.environ.setdefault("CUDA_VISIBLE_DEVICES", "0")
    args.folder.mkdir(parents=True, exist_ok=True)
    task.write_splits(args.train, args.test, args.folder)
    runs = [(name, seed, train(args, name, seed)) for seed in args.seeds for name in args.runs]

    from benchmarks.gsm8k.evaluate import Evaluator  # only now, so that the trainers have the GPU to themselves

    evaluator = Evaluator(args.model, task.read_split(args.folder, args.split)[: args.limit], args.samples)
    with (args.folder / f"results_{args.split}.jsonl").open("a") as file:

        def report(result: dict) -> None:
            for stream in (file, sys.stdout):
                print(json.dumps(result), file=stream, flush=True)

        report({"run": "untrained", **evaluator.score()})
        for name, seed, run in runs:
            report({"run": name, "seed": seed, **evaluator.score_run(run)})


if __name__ == "__main__":
    main()
