"""How many rollouts a prompt gets: a fixed number, or as many as it takes until enough are accepted."""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Protocol

from nemo_aligner.rollout import Prompt, Rollout


class Numbered(Protocol):
    """A rollout that may begin, with its number among those of its prompt."""

    @property
    def number(self) -> int: ...


class Need:
    """Which rollouts of one prompt are needed: in the order of their numbers, until `num_wanted` are accepted.

    A rollout is superfluous only once so many earlier ones are accepted. So in the end the accepted rollouts are those
    that one would choose after sampling all of them. If instead the first ones to finish were accepted, short responses
    would be preferred.

    How many run ahead of what is known doubles with every failure, like the bounds of an exponential search: hardly
    more than half of the rollouts are superfluous, and a hard prompt does not need many rounds. Where samples are
    cheap, `run_ahead` starts more.

    With `num_wanted` = `max_rollouts`, all begin at once, and none is superfluous.

    Attributes:
        rows: rollouts that may begin, once `begin` has been called.
        may_grow: whether there may be more.
    """

    def __init__(self, num_wanted: int, max_rollouts: int, known: Collection[int] = ()):
        """`known`: numbers of rollouts that exist already, and will be judged like the others."""
        self.num_wanted, self.max_rollouts, self.known = num_wanted, max_rollouts, known
        self.num_accepted = self._least_ahead = 0
        self._begun, self._num_awaited = set(known), 0
        self._judged: set[int] = set()
        self._end = max_rollouts  # rollouts from this number on are superfluous
        self.rows: deque[Numbered] = deque()
        self.may_grow = True

    def begin(self, new_row: Callable[[int], Numbered]) -> None:
        """`new_row`: makes the rollout with a number."""
        self._new_row = new_row
        self.judge((), ())

    def judge(self, numbers: Iterable[int], accepted: Sequence[int]) -> None:
        """Tell that the rollouts with these numbers have been judged.

        Args:
            accepted: which of all judged ones are accepted so far, ascending; `num_wanted` at most. Further judgements
                may only add to them, or put earlier ones in their place.
        """
        self._judged |= set(numbers)
        self.num_accepted = len(accepted)
        if self.num_accepted == self.num_wanted:
            self._end = min(self._end, accepted[-1] + 1)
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


# Judged rollouts of a prompt, and which of all its rollouts are accepted so far.
Judgement = tuple[Prompt, Collection[Rollout], Sequence[Rollout]]
