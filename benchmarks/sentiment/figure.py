"""Draws reward against KL from the benchmark's results.

python -m benchmarks.sentiment.figure benchmarks/results/sentiment-2cpu.jsonl docs/sentiment.png
"""

import json
import sys
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

STYLES = {
    "untrained": ("Before training", "0.35", "o"),
    "rs": ("Rejection sampling", "#0b5cad", "o"),
    "grpo": ("GRPO (TRL)", "#d9730d", "s"),
}


def read(path: Path) -> list[dict[str, Any]]:
    """The lines of runs; a published record begins with one on the machine."""
    return [line for line in map(json.loads, path.read_text().splitlines()) if "trainer" in line]


def draw(lines: list[dict[str, Any]]) -> Figure:
    """One point per run, with standard errors. Runs on the test prompts are filled, and tuning runs are hollow."""
    figure = Figure(figsize=(6.5, 4), layout="constrained")
    axes = figure.subplots()
    for trainer, (name, color, marker) in STYLES.items():
        for split, label, face in (("test", name, color), ("validation", f"{name}, tuning", "white")):
            if runs := [line for line in lines if (line["trainer"], line["split"]) == (trainer, split)]:
                (kl, kl_error), (reward, error) = (
                    zip(*(run[key] for run in runs), strict=True) for key in ("kl", "reward")
                )
                axes.errorbar(kl, reward, error, kl_error, marker, color=color, mfc=face, label=label, elinewidth=0.8)
    axes.set(xlabel="KL from the untrained model (nats per response)", ylabel="Reward (logit of POSITIVE)")
    axes.grid(color="0.92")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper left", frameon=False, fontsize="small")
    return figure


if __name__ == "__main__":
    draw(read(Path(sys.argv[1]))).savefig(sys.argv[2], dpi=150)
