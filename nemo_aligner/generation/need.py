"""The queue from which a source starts a prompt's samples, ahead of their rewards; see `sampling/budget.py`."""

from collections import deque
from collections.abc import Callable, Collection
from typing import NamedTuple, Protocol


class Judgement(NamedTuple):
    """What a prompt's group has decided after new rewards.

    Attributes:
        scored: the numbers of the samples that have just been scored.
        num_accepted: of all scored ones.
        first_surplus: the number from which samples are not needed; None until enough are accepted.
    """

    scored: Collection[int]
    num_accepted: int
    first_surplus: int | None


class Numbered(Protocol):
    """A rollout that may begin, with its number among those of its prompt."""

    @property
    def number(self) -> int: ...


class Need:
    """The samples of one prompt that may start, in the order of their numbers, until `num_wanted` are accepted.

    It follows the decisions of the prompt's group with a delay, so that all pipeline stages apply them in one turn.

    How many run ahead of what is known doubles with every failure, like the bounds of an exponential search: hardly
    more than half of the rollouts are superfluous, and a hard prompt does not need many rounds. Where samples are
    cheap, `run_ahead` starts more.

    With `num_wanted` = `max_rollouts`, all begin at once, and none is superfluous.

    Attributes:
        rows: rollouts that may begin, once `begin` has been called.
        may_grow: whether there may be more.
    """

    def __init__(self, num_wanted: int, max_rollouts: int, known: Collection[int] = (), judged: Collection[int] = ()):
        """`known`: numbers of rollouts that exist already. All but the `judged` ones will be judged like the others."""
        self.num_wanted, self.max_rollouts, self.known = num_wanted, max_rollouts, known
        self.num_accepted = self._least_ahead = 0
        self._begun, self._num_awaited = set(known), 0
        self._judged = set(judged)
        self._end = max_rollouts  # rollouts from this number on are superfluous
        self.rows: deque[Numbered] = deque()
        self.may_grow = True

    def begin(self, new_row: Callable[[int], Numbered]) -> None:
        """`new_row`: makes the rollout with a number."""
        self._new_row = new_row
        self.judge(Judgement((), 0, None))

    def judge(self, judgement: Judgement) -> None:
        """Drop the rows that have become surplus, and queue more if too few are under way."""
        self._judged |= set(judgement.scored)
        self.num_accepted = judgement.num_accepted
        if judgement.first_surplus is not None:
            self._end = min(self._end, judgement.first_surplus)
        while self.rows and not self.includes(self.rows[-1].number):
            self.rows.pop()
        self._start_more()

    def run_ahead(self, per_missing: int) -> None:
        """From now on, keep at least so many unscored rollouts under way for each acceptance that is missing."""
        self._least_ahead = per_missing
        self._start_more()

    @property
    def is_adaptive(self) -> bool:
        return self.num_wanted < self.max_rollouts

    def _start_more(self) -> None:
        num_missing = self.num_wanted - self.num_accepted
        # twice as many as the missing ones are expected to take, if all rates of acceptance are as likely at first
        num_ahead = (num_missing + 1) * (len(self._judged) - self.num_accepted + 1) / (self.num_accepted + 1)
        num_ahead = max(num_ahead, num_missing * self._least_ahead)
        # superfluous ones may never be judged
        self._num_awaited = sum(map(self.includes, self._begun - self._judged))
        new = deque(number for number in range(self._end) if number not in self._begun)
        while self._num_awaited < num_ahead and new:
            self._begun.add(number := new.popleft())
            self._num_awaited += 1
            self.rows.append(self._new_row(number))
        self.may_grow = bool(new)

    def end(self) -> None:
        """Tell that there will be none, or no more."""
        self._end, self.may_grow = 0, False
        self.rows.clear()

    def includes(self, number: int) -> bool:
        return number < self._end

    @property
    def num_undecided(self) -> int:
        """Rollouts before the next one that may make it superfluous."""
        is_certain = bool(self.rows) and self.rows[0].number < self.num_wanted
        return 0 if is_certain else self._num_awaited - len(self.rows)
