"""Supports the rollout logs of the first releases, whose lines have fewer keys."""

import pandas as pd


def add_missing_columns(rollouts: pd.DataFrame) -> None:
    """Add the columns `number` and `trained_on` in place to a table of rollout log lines, if it lacks them."""
    if "number" not in rollouts:  # in these logs, all prompts have the same number of responses
        rollouts["number"] = rollouts.groupby(["step", "prompt"]).cumcount()
    if "trained_on" not in rollouts:
        rollouts["trained_on"] = rollouts.kept & rollouts.finished
