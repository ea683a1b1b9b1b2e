"""Simulates runs whose model never changes, and counts how often `train` would withhold it or warn of it.

    python -m benchmarks.learning.false_alarms

Each validation draws new responses, which is the worst case: a real run repeats its random numbers, so an unchanged
model repeats its rewards. The last table has a model that does get worse.
"""

import argparse
import math
from collections.abc import Callable

import numpy as np
import pandas as pd

from nemo_aligner.monitoring.held_out_watch import HeldOutWatch
from nemo_aligner.monitoring.report.result import Verdict, prefers_best
from nemo_aligner.monitoring.report.validations import Validation, best_of

NUM_PROMPTS = (2, 8, 20, 100, 500)
NUM_VALIDATIONS = (1, 2, 5, 10, 20)  # after the one before training

# Returns a reward for each prompt, given the prompts' pass rates.
Rewards = Callable[[np.random.Generator, np.ndarray], np.ndarray]
REWARDS: dict[str, Rewards] = {
    "pass or fail": lambda rng, rates: (rng.random(len(rates)) < rates).astype(float),
    "continuous": lambda rng, rates: rates + rng.normal(size=len(rates)),
}


def simulate(rng: np.random.Generator, rewards: Rewards, num_prompts: int, loss: float = 0.0) -> np.ndarray:
    """Return whether one run is withheld and whether it is warned of, as bool [len(NUM_VALIDATIONS), 2].

    Args:
        loss: by how much each prompt's pass rate is lower after the first validation.
    """
    rates = rng.uniform(0.2, 0.8, num_prompts)
    watch = HeldOutWatch()
    has_warned = False
    outcomes = []
    for step in range(max(NUM_VALIDATIONS) + 1):
        table = pd.DataFrame({"prompt": range(num_prompts), "reward": rewards(rng, rates - loss * (step > 0))})
        has_warned |= watch.look(Validation(step, table, finished=1.0), num_passes=1, lr=1e-5) is not None
        if step in NUM_VALIDATIONS:
            best_step = best_of(watch.validations[1:]).step if prefers_best(watch.validations) else None
            is_withheld = Verdict.of(watch.validations, best_step).is_worse
            outcomes.append((is_withheld, has_warned or is_withheld))
    return np.array(outcomes)


def show(title: str, rng: np.random.Generator, rewards: Rewards, num_runs: int, loss: float = 0.0) -> None:
    """Print the percentages of withheld runs and of runs with a warning, by prompts and validations."""
    rows = {}
    for num_prompts in NUM_PROMPTS:
        shares = np.mean([simulate(rng, rewards, num_prompts, loss) for _ in range(num_runs)], axis=0)
        rows[num_prompts] = [f"{100 * withheld:.1f} / {100 * warned:.1f}" for withheld, warned in shares]
    errors = " and ".join(f"{100 * math.sqrt(share * (1 - share) / num_runs):.2f}" for share in (0.02, 0.07))
    print(f"\n{title}: % withheld / % warned of, in {num_runs} runs; standard errors at 2 % and 7 %: {errors}")
    table = pd.DataFrame.from_dict(rows, orient="index", columns=list(NUM_VALIDATIONS))
    print(table.rename_axis(index="prompts", columns="validations").to_string(), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=2000)
    num_runs = parser.parse_args().runs
    rng = np.random.default_rng(0)
    for name, rewards in REWARDS.items():
        show(f"unchanged, {name}", rng, rewards, num_runs)
    show("20 points worse, pass or fail", rng, REWARDS["pass or fail"], num_runs // 10, loss=0.2)


if __name__ == "__main__":
    main()
