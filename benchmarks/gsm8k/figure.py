"""Draws the GSM8K figure of experiments.md from the published records.

python -m benchmarks.gsm8k.figure benchmarks/results/gsm8k-h200-2026-12-26.json benchmarks/gsm8k.png
"""

import argparse
import json
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

STYLES = {
    "default": {"label": "Rejection sampling, first correct of 32", "color": "#0b5cad", "marker": "o"},
    "default_second_seed": {"label": "Rejection sampling, second seed", "color": "#7fb2e0", "marker": "D"},
    "grpo": {"label": "GRPO (TRL with vLLM)", "color": "#d9730d", "marker": "s"},
}
TITLES = {"greedy": "Greedy decoding", "pass@1": "Sampling at temperature 1 (pass@1)"}


def draw(runs: dict[str, dict]) -> Figure:
    """One panel per metric. Only a run's last snapshot has pass@1, so that panel has points instead of curves."""
    figure = Figure(figsize=(9, 3.9), layout="constrained")
    panels = figure.subplots(1, len(TITLES), sharex=True, sharey=True)
    (start,) = runs["untrained"]["snapshots"]
    for axes, (metric, title) in zip(panels, TITLES.items(), strict=True):
        axes.axhline(start[metric][0], color="0.45", linestyle=":", linewidth=1)
        axes.errorbar(0, *start[metric], fmt="o", color="0.35", capsize=3, label="Before training", zorder=3)
        for name, style in STYLES.items():
            snapshots = runs[name]["snapshots"]
            points = [(each["seconds"], *each[metric]) for each in snapshots if metric in each]
            seconds, values, errors = np.array(points).T
            axes.errorbar(seconds, values, errors, linestyle="none", capsize=3, **style)
            if len(points) == len(snapshots):
                axes.plot([0, *seconds], [start[metric][0], *values], color=style["color"])
        axes.set(title=title, xlabel="Training time (s)", ylim=(0, 12))
        axes.grid(axis="y", color="0.92")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("GSM8K test accuracy (%)")
    panels[0].legend(loc="lower right", edgecolor="none", framealpha=1)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("records", type=Path)
    parser.add_argument("image", type=Path)
    args = parser.parse_args()
    draw(json.loads(args.records.read_text())["runs"]).savefig(args.image, dpi=150)


if __name__ == "__main__":
    main()
