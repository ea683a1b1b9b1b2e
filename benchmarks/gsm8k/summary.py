"""The table and the curve of the benchmark. A record is a run's training.json, with scores in its snapshots."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

Records = Mapping[str, Sequence[dict]]  # name of a method -> one record for each seed


def over_seeds(scores: Sequence[Sequence[float]]) -> tuple[float, float]:
    """The mean of scores [value, standard error over problems], and its standard error.

    All seeds share the problems, so that part of the error does not shrink. The spread between seeds is added to it.
    """
    values, errors = np.array(scores).T
    of_seeds = values.var(ddof=1) / len(values) if len(values) > 1 else 0.0
    return float(values.mean()), float(np.sqrt(np.mean(errors**2) + of_seeds))


def table(start: dict, records: Records) -> str:
    """Markdown with the final scores in percent; `start` has those of the untrained model."""
    metrics = [name for name in start if name.startswith(("greedy", "pass@"))]

    def scores(snapshots: Sequence[dict]) -> list[str]:
        return ["{:.1f} ± {:.1f}".format(*over_seeds([each[name] for each in snapshots])) for name in metrics]

    header = ["Method", *metrics, "Seeds", "Steps", "Training (s)", "Start-up (s)"]
    rows = [header, ["---"] * len(header), ["Untrained", *scores([start]), *[""] * 4]]
    for name, runs in records.items():
        last = [run["snapshots"][-1] for run in runs]
        costs = np.mean([(end["step"], end["seconds"], run["startup"]) for end, run in zip(last, runs, strict=True)], 0)
        rows.append([name, *scores(last), str(len(runs)), *(f"{cost:.0f}" for cost in costs)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def plot(start: dict, records: Records, path: Path) -> None:
    """Write a figure of greedy accuracy over training time, with a line for each seed."""
    figure = Figure(figsize=(7, 4), layout="constrained")
    axes = figure.subplots()
    for color, (name, runs) in enumerate(records.items()):
        for run in runs:
            points = [(each["seconds"], *each["greedy"]) for each in [start, *run["snapshots"]]]
            seconds, values, errors = np.array(points).T
            axes.errorbar(seconds, values, errors, color=f"C{color}", capsize=2, label=name if run is runs[0] else None)
    axes.set(xlabel="Training time (s)", ylabel="Greedy accuracy on GSM8K (%)")
    axes.legend()
    figure.savefig(path, dpi=150)
