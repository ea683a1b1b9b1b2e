"""How many rollouts a prompt gets, and their rewards, which are asked for while others are generated."""

import time
from bisect import insort
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from nemo_aligner.distributed.agreement import share_from_source
from nemo_aligner.errors import RewardError
from nemo_aligner.generation.need import Judgement, Need
from nemo_aligner.rewards.scorer import Adapter, ScoresFuture, assign, submit
from nemo_aligner.rollout import Prompt, Rollout

# How long a replica that has nothing else to do waits for rewards before it synchronizes with the others: process
# groups give up on a rank that stays away from a collective for some minutes, and whoever presses Ctrl-C wants an end.
WAIT_S = 0.5
# Of a step's responses, how many may be left unjudged by a reward that hangs, crashes or is turned away.
MOST_LOST = 0.1
_MOST_PER_WORKER = 32  # responses in a request; a built-in grader forks its process for each request
_POLL_S = 0.002


@dataclass(frozen=True)
class Wanted:
    """`num_rollouts` for each prompt; with `accept`, as many as it takes until enough are accepted.

    Attributes:
        accept: chooses from a prompt's scored rollouts, in the order of their numbers, the first `num_accepted` that
            are to be trained on.
        max_rollouts: with `accept`, for a prompt.
        scores_each_once: request rewards only for rollouts that lack one, and collect them while others are generated.
            Otherwise a micro-batch is scored as a whole, and collected after generation.
    """

    num_rollouts: int
    accept: Callable[[list[Rollout]], list[Rollout]] | None = None
    num_accepted: int = 0
    max_rollouts: int = 0
    scores_each_once: bool = False

    @property
    def most(self) -> int:
        """Rollouts of a prompt at most."""
        return self.num_rollouts if self.accept is None else self.max_rollouts

    def need(self, prompt: Prompt, known: Collection[int]) -> Need:
        """`known`: numbers of the prompt's rollouts that exist already."""
        if self.accept is None:
            return Need(self.most, self.most, known)
        most = self.num_accepted if prompt.is_stand_in else self.most  # which is never trained on
        return Need(self.num_accepted, most, known)


class Judging:
    """Has the rollouts of a phase scored as they end. All ranks of a replica make the same calls.

    A micro-batch is scored together, as soon as all of its rollouts are there. If it depends on the rewards how many
    there will be, those that have ended are, a micro-batch's number at most: they gather while the reward is busy.

    Args:
        rm: scores rollouts. If they gather, it gets `num_workers` requests at a time; a single worker also gets full
            ones to queue.
        batches: the prompts, in micro-batches.
        step: that of the run, which the reward may ask for.
        on_scored: called with rollouts as soon as they have their rewards.

    Attributes:
        ended: all rollouts.
        lost: those over which the reward failed, and why.
    """

    def __init__(
        self,
        rm,
        wanted: Wanted,
        batches: Sequence[Sequence[Prompt]],
        pad_id: int,
        step: int | None = None,
        on_scored: Callable[[list[Rollout]], object] = lambda rollouts: None,
    ):
        self._on_scored = on_scored
        self._rm: Any = None if rm is None else Adapter(rm)
        self._wanted, self._pad_id, self._step = wanted, pad_id, step
        self._place_of = {
            prompt: (number, place) for number, prompts in enumerate(batches) for place, prompt in enumerate(prompts)
        }
        self._batch_sizes = [len(prompts) * wanted.num_rollouts for prompts in batches]
        self._most_lost = max(1, MOST_LOST * wanted.most * len(self._place_of))
        self._num_at_once = 1 if self._rm is None else self._rm.num_workers
        self.ended: list[Rollout] = []
        self._waiting: list[Rollout] = []
        self._of_batch: dict[int, list[Rollout]] = defaultdict(list)
        self._requested: set[Rollout] = set()
        self._requests: list[tuple[list[Rollout], ScoresFuture]] = []
        self._judged: dict[Prompt, list[Rollout]] = defaultdict(list)
        self._accepted: dict[Prompt, list[Rollout]] = defaultdict(list)
        self.lost: list[tuple[Rollout, str]] = []

    def needs(self) -> dict[Prompt, Need]:
        """What each prompt needs besides the rollouts that have ended."""
        known = defaultdict(list)
        for rollout in self.ended:
            known[rollout.prompt].append(rollout.number)
        return {prompt: self._wanted.need(prompt, known[prompt]) for prompt in self._place_of}

    def add(self, ended: Collection[Rollout]) -> None:
        """Take rollouts that have ended; in an earlier start of the run they may have got their rewards."""
        self.ended += ended
        if self._rm is None:
            return
        if self.is_by_need:
            self._waiting += ended
            return
        for rollout in ended:
            number, _ = self._place_of[rollout.prompt]
            batch = self._of_batch[number]
            batch.append(rollout)
            if len(batch) == self._batch_sizes[number]:
                self._request_batch(batch)

    def score_partial_batches(self) -> None:
        """Request the rewards of all rollouts that have ended, unless a request is open already."""
        if not self._requests:
            for batch in self._of_batch.values():
                self._request_batch(batch)

    def _request_batch(self, batch: list[Rollout]) -> None:
        new = [each for each in batch if each not in self._requested]
        if any(each.reward is None for each in new):
            self._requested.update(new)
            asked = [each for each in new if each.reward is None or not self._wanted.scores_each_once]
            self._request(sorted(asked, key=self.place))

    def place(self, rollout: Rollout) -> tuple[int, ...]:
        """By this a phase's rollouts are in order."""
        return *self._place_of[rollout.prompt], rollout.number

    @property
    def is_by_need(self) -> bool:
        """Whether it depends on the rewards how many rollouts there will be."""
        return self._wanted.accept is not None

    @property
    def is_eager(self) -> bool:
        """Whether rewards are collected during generation."""
        return self.is_by_need or self._wanted.scores_each_once

    @property
    def progress(self) -> str:
        """How many rollouts there are, in words."""
        if not self.is_by_need:
            return f"{len(self.ended)} of {sum(self._batch_sizes)}"
        num_solved = sum(len(accepted) == self._wanted.num_accepted for accepted in self._accepted.values())
        return f"{num_solved} of {len(self._place_of)} prompts solved, {len(self.ended)}"

    def needed(self) -> list[Rollout]:
        """The rollouts that may be trained on, as far as is known, in order."""
        return sorted(filter(self.is_needed, self.ended), key=self.place)

    @property
    def is_open(self) -> bool:
        """Whether the phase has to wait for the reward of a rollout that has ended."""
        requested = (rollout for rollouts, _ in self._requests for rollout in rollouts)
        return any(map(self._is_awaited, requested)) or any(map(self.is_needed, self._waiting))

    def _is_awaited(self, requested: Rollout) -> bool:
        """A surplus rollout is not, unless its reward will be saved, or may still read an episode's environment."""
        return self.is_needed(requested) or self._wanted.scores_each_once or requested.episode is not None

    def is_needed(self, rollout: Rollout) -> bool:
        """Whether it may be trained on, as far as is known."""
        accepted = self._accepted[rollout.prompt]
        is_decided = self.is_by_need and len(accepted) == self._wanted.num_accepted
        return not is_decided or rollout.number <= accepted[-1].number

    def new_judgements(self, may_wait: bool) -> list[Judgement]:
        """What is known since the last call; if it may, it waits for some time until there is something.

        Raises:
            RewardError: on every rank of the replica, if rewards could not be had, or not of too many rollouts.
        """
        needed = [rollout for rollout in self._waiting if self.is_needed(rollout)]
        scored = [rollout for rollout in needed if rollout.reward is not None]
        self._waiting = [rollout for rollout in needed if rollout.reward is None]
        self._request_waiting()
        may_wait = may_wait and not scored
        answered = share_from_source(lambda: self._answered(WAIT_S if may_wait else 0.0))
        for rollouts, future in map(self._requests.__getitem__, answered):
            scores = future.scores()
            assign(scores, rollouts)
            self._on_scored([rollout for row, rollout in enumerate(rollouts) if row not in scores.lost])
            self.lost += [(rollouts[row], reason) for row, reason in scores.lost.items()]
            scored += rollouts
        self._requests = [request for index, request in enumerate(self._requests) if index not in answered]
        if self.is_by_need and len(self.lost) > self._most_lost:  # otherwise all have been asked for
            raise reward_failed(self.lost, f"{len(self.lost)}")
        return self._judgements(scored) if self.is_by_need else []

    def _request_waiting(self) -> None:
        """Several workers get small requests, and only when they are idle, so a slow response holds up few others."""
        size, num_idle = self._batch_sizes[0], self._num_at_once - len(self._requests)
        if self._num_at_once == 1:
            while len(self._waiting) >= (size if self._requests else 1):
                batch, self._waiting = self._waiting[:size], self._waiting[size:]
                self._request(batch)
        elif self._waiting and num_idle > 0:
            self._waiting.sort(key=attrgetter("number"))  # the rewards of these may make later ones surplus
            size = min(size, _MOST_PER_WORKER, -(-len(self._waiting) // num_idle))
            for start in range(0, min(len(self._waiting), size * num_idle), size):
                self._request(self._waiting[start : start + size])
            del self._waiting[: size * num_idle]

    def _request(self, rollouts: list[Rollout]) -> None:
        self._requests.append((rollouts, submit(self._rm, rollouts, self._pad_id, self._step)))

    def _answered(self, timeout_s: float) -> list[int]:
        """Indices of the requests whose rewards are there; waits for any of them."""
        end = time.monotonic() + timeout_s
        while True:
            answered = [index for index, (_, future) in enumerate(self._requests) if future.wait(0.0)]
            if answered or not self._requests or time.monotonic() >= end:
                return answered
            self._requests[0][1].wait(_POLL_S)

    def _judgements(self, scored: list[Rollout]) -> list[Judgement]:
        assert self._wanted.accept is not None
        by_prompt = defaultdict(list)
        for rollout in scored:
            by_prompt[rollout.prompt].append(rollout)
            insort(self._judged[rollout.prompt], rollout, key=attrgetter("number"))
        for prompt in by_prompt:
            self._accepted[prompt] = self._wanted.accept(self._judged[prompt])
        return [(prompt, rollouts, self._accepted[prompt]) for prompt, rollouts in by_prompt.items()]


def reward_failed(lost: list[tuple[Rollout, str]], how_many: str) -> RewardError:
    """The error that ends a run whose reward fails too often; the next start scores those responses again."""
    for rollout, _ in lost:
        rollout.reward = None
    return RewardError(
        f"{how_many} of the responses could not be scored; for the first, the reward function {lost[0][1]}. The "
        "log names their prompts"
    )
