"""The tasks, and how a model's greedy responses to their held-out prompts are scored."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pandas as pd

from benchmarks.outcomes import rewards

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SPLITS = ("validation", "test")


@dataclass(frozen=True)
class Task:
    reward: Callable[[list[str], list[str]], list[float]]
    max_length: int
    has_labels: bool = False


TASKS = {
    "spam": Task(rewards.exact, 8, has_labels=True),
    "routing": Task(rewards.lenient, 8, has_labels=True),
    "playlist": Task(rewards.word_f1, 12),
    "describe": Task(rewards.coverage, 40),
}


def read_split(folder: Path, split: str) -> pd.DataFrame:
    """The columns `question` and `answer`."""
    return pd.read_csv(folder / f"{split}.csv", dtype=str, keep_default_na=False)


def held_out(folder: Path) -> pd.DataFrame:
    """Both held-out splits, with their names in the column `split`."""
    return pd.concat([read_split(folder, split).assign(split=split) for split in SPLITS], ignore_index=True)


def scores(task: Task, rows: pd.DataFrame) -> dict[str, dict[str, float]]:
    """By split, the mean reward. `rows`: from `held_out`, with the columns `response` and `reward`.

    `balanced` is the mean over the labels of the share of responses with a reward of 1, and `most_common` the share
    of the most frequent response.
    """
    found = {}
    for split, of in rows.groupby("split"):
        said = of.response.map(lambda response: " ".join(rewards.words(response)))
        values = {"reward": of.reward.mean(), "most_common": said.value_counts(normalize=True).max()}
        if task.has_labels:
            values["balanced"] = (of.reward == 1).groupby(of.answer).mean().mean()
        found[str(split)] = {name: round(float(value), 3) for name, value in values.items()}
    return found
