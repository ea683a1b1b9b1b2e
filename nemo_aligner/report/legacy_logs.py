"""The rollout logs of the first releases, whose lines have fewer keys."""

import pandas as pd


def add_missing_columns(rollouts: pd.DataFrame) -> None:
    """In place, to a table of a log's lines."""
    if "number" not in rollouts:  # every prompt had as many responses
        rollouts["number"] = rollouts.groupby(["step", "prompt"]).cumcount()
    if "trained_on" not in rollouts:
        rollouts["trained_on"] = rollouts.kept & rollouts.finished
