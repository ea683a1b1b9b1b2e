"""Compares training methods at equal numbers of sampled tokens, in about 45 minutes on two cores.

    python -m benchmarks.proxy > benchmarks/results/proxy-2cpu.txt

Each method's learning rate is chosen with one seed on the validation problems. Five other seeds then train with it, and
are scored on the test problems. `task.py` describes the problems, and `methods.py` the methods.
"""

import argparse
import multiprocessing
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import asdict, replace

import pandas as pd
import torch

from benchmarks.proxy.methods import METHODS
from benchmarks.proxy.model import Model
from benchmarks.proxy.training import QUARTERS, SLIPS, Run, evaluate, fine_tune, pretrain

RATES, WARMUP, SEEDS = (3e-4, 6e-4, 1.2e-3), 20, range(1, 6)
WARMED_UP = "first_of_8"  # the method that is also tried with a warm-up
SCORES = ["greedy", "pass@1", "pass@8", "entropy", "shortcuts", "lucky"]


def train_all(pool: Executor, model: Model, runs: list[Run]) -> pd.DataFrame:
    """A row for each evaluation of each run; `share` is that of the run's sampled tokens."""
    curves = pool.map(fine_tune, [model] * len(runs), runs)
    return pd.DataFrame(
        {**asdict(run), "share": share, **scores}
        for run, curve in zip(runs, curves, strict=True)
        for share, scores in zip(QUARTERS, curve, strict=True)
    )


def show(title: str, table: pd.DataFrame) -> None:
    print(f"\n{title}\n{table.to_string()}", flush=True)


def with_error(values: pd.Series) -> str:
    return f"{values.mean():.2f} ± {values.sem():.2f}"


def compare(pool: Executor, start: float, model: Model, methods: list[str]) -> None:
    print(f"\n== Starting pass rate {start:.0%}; on the test problems: {evaluate(model, 'test')}")
    tuning = train_all(pool, model, [Run(start, name, lr, 0, 0, "validation") for name in methods for lr in RATES])
    final = tuning[tuning.share == 1].set_index(["method", "lr"])
    show("Validation problems, one seed; the rate with the best sum of greedy and pass@1 is chosen", final[SCORES])

    best = (final["greedy"] + final["pass@1"]).groupby("method", sort=False).idxmax()
    variants = [Run(start, name, lr, 0, 0, "test") for name, lr in best]
    variants += [replace(run, warmup=WARMUP) for run in variants if run.method == WARMED_UP]
    results = train_all(pool, model, [replace(run, seed=seed) for run in variants for seed in SEEDS])
    keys = ["method", "lr", "warmup"]
    for share in (0.5, 1.0):
        table = results[results.share == share].groupby(keys, sort=False)[["step", *SCORES]].agg(with_error)
        show(f"Test problems after {share:.0%} of the tokens; means ± standard errors over seeds", table)
    falls = results.groupby([*keys, "seed"], sort=False).greedy.agg(lambda curve: curve.max() - curve.iloc[-1])
    show("Largest fall of a seed's greedy accuracy from its best to its last", falls.groupby(keys).max().to_frame())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    parser.add_argument("--starts", nargs="+", type=float, choices=SLIPS, default=list(SLIPS), help="pass rates")
    args = parser.parse_args()
    torch.set_num_threads(1)
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(2, context, initializer=torch.set_num_threads, initargs=(1,)) as pool:
        for start, model in zip(args.starts, pool.map(pretrain, args.starts), strict=True):
            compare(pool, start, model, args.methods)


if __name__ == "__main__":
    main()
