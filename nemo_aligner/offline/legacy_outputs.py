"""Recognizes the outputs of a `generate` job from before 0.6.0, which kept no record of them.

The reward may have changed since, so each row is compared with the saved responses and with all rewards that they had.
"""

import json
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby, zip_longest
from operator import itemgetter
from pathlib import Path
from typing import Any

from nemo_aligner.data.files.records import RecordFile
from nemo_aligner.data.nlp.original_columns import ORIGINAL
from nemo_aligner.offline.dataset import write_dataset
from nemo_aligner.offline.failures import SCORING_FAILED, plain_reason, scoring_failure
from nemo_aligner.offline.settings import DatasetSettings
from nemo_aligner.offline.work_folder import WorkFolder
from nemo_aligner.offline.writing import text_digest
from nemo_aligner.rollout import NO_TOKENS, PART_PREFIX, Prompt, Rollout
from nemo_aligner.sampling.rollout_lines import as_line, from_line, with_shortest_rewards

Groups = Callable[[], Iterable[Sequence[Rollout]]]


def own_outputs(
    paths: Mapping[str, Path | None], work: WorkFolder, saved: Groups, selection: DatasetSettings
) -> Iterator[Path]:
    """Yield the output paths whose files a `generate` job from before 0.6.0 wrote, judging by its saved work.

    A file that someone has edited is not yielded. Nor is a dataset that was selected with other settings, which cannot
    be told from one that someone has filtered.

    Args:
        paths: of the "rollouts", the "dataset" and the list of "failed" prompts.
        saved: the job's rollouts with their present rewards.
    """
    rollouts, dataset, failed = (paths[kind] for kind in ("rollouts", "dataset", "failed"))
    if not any(path is not None and path.is_file() for path in paths.values()):
        return
    written = _Written(work, saved)
    if failed is not None and _holds(lambda: all(map(written.has_failure, _rows(failed)))):
        yield failed
    if rollouts is not None and _holds(lambda: written.has_responses(_rows(rollouts))):
        yield rollouts
        saved = partial(_groups_of, rollouts)  # with the rewards that the responses had when the file was written
    if dataset is not None and _holds(lambda: _gives(saved, selection, dataset)):
        yield dataset


class _Written:
    """The digests of every response, score and failure that a job can have written, under any of its rewards."""

    def __init__(self, work: WorkFolder, saved: Groups):
        self._digests: set[bytes] = set()
        self._answered: set[int] = set()
        failures = set()
        for line in work.lines():  # including responses that the present selection does not need
            self._add(line["prompt_index"], line["number"], _response_of(line))
            failures |= {(line["prompt_index"], line["error"])} if line.get("error") else set()
        for index, number, fields in work.all_scores():
            self._add(index, number, with_shortest_rewards(fields))
            if reason := (fields.get("details") or {}).get(SCORING_FAILED):
                failures.add((index, scoring_failure(reason)))
        for rollout in (rollout for group in saved() for rollout in group):
            index, number, line = rollout.prompt.index, rollout.number, as_line(rollout)
            self._add(index, _without_originals(line["record"]))
            for part in (_response_of(line), rollout.score_fields(), {"reward": None}):
                self._add(index, number, part)
            self._answered.add(index)
            failures |= {(index, rollout.parsed.error)} if rollout.parsed.error else set()
        for index, reason in failures:
            self._add(index, plain_reason(reason))
            self._answered.discard(index)

    def has_failure(self, row: dict[str, Any]) -> bool:
        index = row["prompt_index"]
        return len(row) == 3 and self._has(index, row["reason"]) and self._has(index, row["record"])

    def has_responses(self, rows: Iterable[dict[str, Any]]) -> bool:
        """Return whether `rows` are a complete and unedited file of this job's responses.

        Each row must equal a saved response and score. Each prompt without a failure must have rows, with response
        numbers that count from 0 without a gap.
        """
        numbers: dict[int, list[int]] = {index: [] for index in self._answered}
        for row in rows:
            index, number, scores = row["prompt_index"], row["number"], {x: row[x] for x in filter(_is_score, row)}
            is_saved = self._has(index, number, _response_of(row)) and self._has(index, number, scores)
            if not (is_saved and self._has(index, row["record"])):
                return False
            numbers.get(index, []).append(number)
        return all(of and of == [*range(len(of))] for of in numbers.values())

    def _add(self, *parts: object) -> None:
        self._digests.add(_digest(parts))

    def _has(self, *parts: object) -> bool:
        return _digest(parts) in self._digests


def _digest(parts: object) -> bytes:
    return text_digest(json.dumps(parts, sort_keys=True, default=str))


def _is_score(key: str) -> bool:
    return key in ("reward", "details") or key.startswith(PART_PREFIX)


def _response_of(line: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in line.items() if key not in ("record", "environment") and not _is_score(key)}


def _without_originals(row: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in row.items() if key != ORIGINAL}


def _holds(check: Callable[[], bool]) -> bool:
    """Return the result of `check`, or False if it raises because a file is missing or has another format."""
    try:
        return check()
    except (OSError, ValueError, LookupError, TypeError):
        return False


def _rows(path: Path) -> Iterator[dict[str, Any]]:
    if not path.is_file():
        raise FileNotFoundError(path)
    rows = map(with_shortest_rewards, RecordFile(str(path)))
    return ({key: value for key, value in row.items() if key != "file_row"} for row in rows)  # no work folder has it


def _groups_of(path: Path) -> Iterator[list[Rollout]]:
    for index, rows in groupby(_rows(path), key=itemgetter("prompt_index")):
        yield [from_line(row, Prompt(NO_TOKENS, index, row["record"]), row["number"]) for row in rows]


def _gives(groups: Groups, selection: DatasetSettings, dataset: Path) -> bool:
    with tempfile.TemporaryDirectory() as scratch:
        write_dataset(groups(), selection, None, again := Path(scratch, dataset.name))
        rows = map(_without_originals, _rows(again)) if again.exists() else ()
        return all(ours == theirs for ours, theirs in zip_longest(rows, _rows(dataset)))
