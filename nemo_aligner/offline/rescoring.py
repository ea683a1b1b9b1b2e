"""Passes the responses of a file or a script through the `ScoringQueue`, in their order and in constant memory."""

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, Protocol

from nemo_aligner.data.rollout import Rollout
from nemo_aligner.distributed.agreement import share_from_source
from nemo_aligner.errors import ConfigError, RewardError
from nemo_aligner.offline.failures import mark_failed_scoring
from nemo_aligner.offline.scored_file import Row
from nemo_aligner.offline.scorer import RunningRewards
from nemo_aligner.offline.writing import text_digest
from nemo_aligner.rewards.names import GRADERS
from nemo_aligner.rewards.scorer import Scorer
from nemo_aligner.sampling.budget import Budget
from nemo_aligner.sampling.scoring_queue import ScoringQueue

# Responses in a call of a reward function: few at first, more as long as a call takes a small part of its time limit.
_FEWEST, _MOST, _SMALL_PART = 8, 256, 0.05


class Origin(Protocol):
    """Where a response comes from, such as a `Row` of a file."""

    @property
    def number(self) -> int: ...

    @property
    def fields(self) -> Mapping[str, Any]: ...

    @property
    def conversation(self) -> str: ...


class FileCheck:
    """Records which fields a file's rows lack, in order to reject rewards that need them."""

    def __init__(self, path: object, is_vote: bool):
        self._path, self._is_vote = path, is_vote
        self._lacking: set[str] = set()
        self._groups: set[bytes] = set()
        self._last: tuple | None = None

    def add(self, row: Row) -> None:
        """Record whether a row lacks `raw_response` or `response_tokens`, which a reward function may need.

        Raises ConfigError if the reward is a majority vote, and the responses to this row's prompt are not adjacent.
        """
        if row.response["response"] is not None:
            given = {"raw_response": row.fields.get("raw_response"), "response_tokens": row.response["response_tokens"]}
            self._lacking.update(name for name, value in given.items() if value is None)
        if self._is_vote and (group := _group_of(row)) != self._last:
            if (key := text_digest(repr(group))) in self._groups:
                raise ConfigError(
                    f"{self._path}: majority_vote needs the responses to a prompt on adjacent lines; sort the file"
                )
            self._groups.add(key)
            self._last = group

    def check_columns(self, rewards: RunningRewards) -> None:
        """Raise ConfigError if a reward function takes raw responses or token ids that the file's rows lack."""
        for name, column in (("raw_response", "raw_responses"), ("response_tokens", "response_tokens")):
            asking = [
                target
                for target, function in rewards.functions.items()
                if column in function.signature.parameters.named
            ]
            if asking and name in self._lacking:
                raise ConfigError(
                    f"{asking[0]} takes {column}, but the file has no {name}; `megatron-rs generate` writes it"
                )


def scored(
    rows: Iterable[tuple[Origin, Rollout]],
    rewards: RunningRewards,
    place: Callable[[int], str],
    keeps_groups: bool = False,
) -> Iterator[list[Rollout]]:
    """Score the rollouts, and yield them in order, in batches. Each reward worker scores one batch at a time.

    Args:
        place: returns the file and line of a row's number, for messages.
        keeps_groups: adjacent responses to one prompt are scored in one call, as they are for a majority vote.

    Raises:
        RewardError: if a reward function fails.
    """
    assert rewards.scorer is not None
    functions = rewards.functions.values()
    is_vote = any(each.signature.description.startswith(GRADERS["majority_vote"]) for each in functions)
    quick_s, size = _SMALL_PART * min(each.limits.call for each in functions), _FEWEST
    batches = _batches(rows, lambda: size, is_vote or keeps_groups)
    in_flight: deque[tuple[float, int, list[Rollout], ScoringQueue]] = deque()
    while True:
        for first, rollouts in islice(batches, rewards.scorer.num_workers - len(in_flight)):
            queue = _queue_of(rollouts, rewards.scorer, first.fields.get("step"))
            in_flight.append((time.monotonic(), first.number, rollouts, queue))
        if not in_flight:
            return
        started, number, rollouts, queue = in_flight.popleft()
        try:
            while queue.is_open:
                queue.collect(may_wait=True)
        except RewardError as error:
            raise RewardError(f"{error}; rows are counted from 0, starting at {place(number)}") from error.__cause__
        lost = {rollout for rollout, _ in queue.lost}
        for rollout in queue.rollouts():
            mark_failed_scoring(rollout, is_lost=rollout in lost)
        if share_from_source(partial(_is_within, started, quick_s)):  # the ranks of a replica need equal batches
            size = min(2 * size, _MOST)
        yield rollouts


def _is_within(started: float, seconds: float) -> bool:
    return time.monotonic() - started < seconds


def _queue_of(rollouts: list[Rollout], scorer: Scorer, step: int | None) -> ScoringQueue:
    """Return a new scoring queue to which one batch's responses have been added, with their old rewards cleared.

    Each batch has its own queue, so that batches of several steps are scored concurrently, and a failure spares the
    earlier batches.
    """
    answered = [each for each in rollouts if not each.parsed.error]
    for rollout in answered:  # a group of its own, as the prompts of a file have any number of responses
        rollout.prompt, rollout.reward = replace(rollout.prompt), None
    prompts = [each.prompt for each in answered]
    queue = ScoringQueue(scorer, Budget(1), [prompts], 0, step, lambda _: None, scores_each_once=True)
    queue.add(answered)
    return queue


def _batches(
    rows: Iterable[tuple[Origin, Rollout]], size: Callable[[], int], keeps_groups: bool
) -> Iterator[tuple[Origin, list[Rollout]]]:
    """Yield the rollouts in batches of about `size()`, as pairs of a batch's first row and its rollouts.

    A batch ends where the rows' training `step` changes. With `keeps_groups`, the responses to one prompt stay in one
    batch.
    """
    batch: list[tuple[Origin, Rollout]] = []
    for row, rollout in rows:
        if batch:
            last = batch[-1][0]
            is_full = len(batch) >= size() and not (keeps_groups and _group_of(row) == _group_of(last))
            if is_full or row.fields.get("step") != last.fields.get("step"):
                yield batch[0][0], [each for _, each in batch]
                batch = []
        batch.append((row, rollout))
    if batch:
        yield batch[0][0], [each for _, each in batch]


def _group_of(row: Origin) -> tuple:
    return row.fields.get("step"), row.conversation
