"""Recognizes the outputs of a `generate` job from before 0.6.0, which kept no record of them.

Rewards and selection may have changed since, so the files are compared with the saved responses and with each other.
"""

import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby, zip_longest
from operator import itemgetter
from pathlib import Path
from typing import Any

from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.nlp.original_columns import ORIGINAL
from nemo_aligner.offline.dataset import write_dataset
from nemo_aligner.offline.selecting import identity
from nemo_aligner.offline.settings import DatasetSettings
from nemo_aligner.offline.work_folder import WorkFolder
from nemo_aligner.offline.writing import text_digest
from nemo_aligner.rollout import NO_TOKENS, Prompt, Rollout
from nemo_aligner.sampling.rollout_lines import from_line

Groups = Callable[[], Iterable[Sequence[Rollout]]]
_OF_A_FAILURE = {"prompt_index", "reason", "record"}


def own_outputs(
    paths: Mapping[str, Path | None], work: WorkFolder, saved: Groups, selection: DatasetSettings
) -> Iterator[Path]:
    """Those that have exactly what the job can have written; a file that someone has edited is not among them.

    Args:
        paths: of the "rollouts", the "dataset" and the list of "failed" prompts.
        saved: the job's rollouts with their present rewards.
    """
    rollouts, dataset, failed = (paths[kind] for kind in ("rollouts", "dataset", "failed"))
    failures: set[int] = set()
    if failed is not None and _holds(lambda: all(row.keys() == _OF_A_FAILURE for row in _rows(failed))):
        failures = {row["prompt_index"] for row in _rows(failed)}
        yield failed
    if rollouts is not None and _holds(lambda: _has_saved_responses(rollouts, work, failures)):
        yield rollouts
        saved = partial(_groups_of, rollouts)  # with the rewards of then
    if dataset is not None and _holds(lambda: any(_gives(saved, x, dataset) for x in _selections(dataset, selection))):
        yield dataset


def _holds(check: Callable[[], bool]) -> bool:
    """False for a file that is missing, or that is of another kind altogether."""
    try:
        return check()
    except (OSError, ValueError, LookupError, TypeError):
        return False


def _rows(path: Path) -> Iterator[dict[str, Any]]:
    if not path.is_file():
        raise FileNotFoundError(path)
    return iter(RecordFile(str(path)))


def _has_saved_responses(path: Path, work: WorkFolder, failures: set[int]) -> bool:
    """Whether each row is a saved response, and no prompt or earlier response is missing unless it has failed."""
    saved = {_key(line) for line in work.lines() if "response" in line}
    numbers: dict[int, list[int]] = {index: [] for index, _, _ in saved}
    for row in _rows(path):
        if _key(row) not in saved:
            return False
        numbers[row["prompt_index"]].append(row["number"])
    return all(of and of == [*range(len(of))] for index, of in numbers.items() if index not in failures)


def _key(line: Mapping[str, Any]) -> tuple[int, int, bytes]:
    return line["prompt_index"], line["number"], text_digest(line["response"])


def _groups_of(path: Path) -> Iterator[list[Rollout]]:
    for index, rows in groupby(_rows(path), key=itemgetter("prompt_index")):
        yield [from_line(row, Prompt(NO_TOKENS, index, row["record"]), row["number"]) for row in rows]


def _selections(dataset: Path, selection: DatasetSettings) -> Iterator[DatasetSettings]:
    """The command's, and those that the dataset itself suggests."""
    yield selection
    is_sft = "chosen" not in next(_rows(dataset))
    lowest = min(row["reward" if is_sft else "chosen_reward"] for row in _rows(dataset))
    prompts = (row["messages"][:-1] if "messages" in row else row["prompt"] for row in _rows(dataset))
    most = max(Counter(text_digest(identity({"prompt": each})) for each in prompts).values())
    for keep in (None, most):
        yield replace(selection, format="sft" if is_sft else "preference", keep=keep, min_reward=lowest)


def _gives(groups: Groups, selection: DatasetSettings, dataset: Path) -> bool:
    with tempfile.TemporaryDirectory() as scratch:
        write_dataset(groups(), selection, None, again := Path(scratch, dataset.name))
        rows = ({key: row[key] for key in row if key != ORIGINAL} for row in _rows(again)) if again.exists() else ()
        return all(ours == theirs for ours, theirs in zip_longest(rows, _rows(dataset)))
