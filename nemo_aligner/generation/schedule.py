"""Decides on the host which rows are decoded next, and which pages of the KV cache they have. Knows no tensors.

A row has the pages of the tokens that exist, whatever length it may reach. Rows of one prompt share the pages that it
fills. Rows join while pages are free. If those in flight need more than there are, the youngest one leaves; it comes
first among the waiting, and goes on behind the tokens that it has, which are then prefilled like a prompt.

How many rows a prompt gets may follow from how its first ones are judged (`Need`). It stays in the cache while more of
its rows may follow, and those in flight leave that are no longer needed.

A row may go on behind somebody else's answer. While it waits for that, its tokens stay in the cache like those of a
prompt that may get more rows; then the answer is prefilled behind them.

Rows in flight occupy the first slots, without gaps. Where a page holds a whole row, rows also have the first pages, in
the same order, so that a CPU finds them side by side in memory: they take the lowest free page, prompts the highest.

With recurrent layers, each row in flight and each stored prompt also has a state. It is copied wherever pages are
shared or a row changes its slot.
"""

import bisect
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby

from nemo_aligner.generation.need import Need
from nemo_aligner.generation.rows import Row, SharedPrompt

# Limits of one prefill: small enough for the memory of its activations, and for rows in flight, which wait meanwhile;
# large enough to fill the device.
MAX_PROMPTS_PER_PREFILL, MAX_TOKENS_PER_PREFILL = 32, 4096


def sequel() -> SharedPrompt:
    """For a row that may go on; its tokens are not known yet."""
    need = Need(1, 1)
    return SharedPrompt([], need.rows, need)


def any_rows(prompts: Iterable[SharedPrompt]) -> bool:
    """Whether a row waits."""
    return any(prompt.has_rows for prompt in prompts)


def shared_prompts(rows: Iterable[Row]) -> deque[SharedPrompt]:
    """`rows` that are all to be decoded; neighbours with the same prompt share it."""
    return deque(SharedPrompt(prompt, deque(same)) for prompt, same in groupby(rows, key=lambda row: row.prompt))


@dataclass
class Prefill:
    """Tokens of several prompts, each from its position in `starts` on, for the pages and state slot of each."""

    tokens: list[list[int]]
    pages: list[list[int]]
    starts: list[int]
    num_padding: int
    state_slots: list[int | None] = field(default_factory=list)

    @property
    def num_tokens(self) -> int:
        return sum(map(len, self.tokens)) + self.num_padding


@dataclass
class Copy:
    """Copy the first `length` positions of page `source` to `page`."""

    page: int
    source: int
    length: int


@dataclass
class CopyState:
    """Copy the recurrent state in slot `source` to `slot`; without a source, reset it."""

    slot: int
    source: int | None


Action = Prefill | Copy | CopyState


@dataclass
class Changes:
    """What has happened to the slots, in this order: rows moved to others, and rows joined.

    Attributes:
        moved: pairs of a slot and the one that its row comes from.
        joined, pages: slots with new rows, and with other pages than before.
    """

    moved: list[tuple[int, int]] = field(default_factory=list)
    joined: list[int] = field(default_factory=list)
    pages: set[int] = field(default_factory=set)


class Pages:
    """Which pages are free, and how many rows and prompts use each of the others."""

    def __init__(self, number: int):
        self._free, self._num_users = list(range(number)), [0] * number

    @property
    def num_free(self) -> int:
        return len(self._free)

    def take(self, number: int, highest: bool = False) -> list[int]:
        start = len(self._free) - number if highest else 0
        taken = self._free[start : start + number]
        del self._free[start : start + number]
        self.share(taken)
        return taken

    def share(self, pages: Collection[int]) -> None:
        for page in pages:
            self._num_users[page] += 1

    def give_back(self, pages: Collection[int | None]) -> None:
        """None stands for a page that was given back before."""
        for page in pages:
            if page is not None:
                self._num_users[page] -= 1
                if self._num_users[page] == 0:
                    bisect.insort(self._free, page)


class Schedule:
    """The rows in flight by slot, and prompts in the cache whose rows still wait.

    Args:
        num_pages, page_size: of the cache; a row of the greatest length fits in it, with a page to spare.
        pages_per_row: of a row of the greatest length.
        max_stored: prompts that may be in the cache while their rows wait.
        num_lanes: lanes that the waiting rows are shared between.
        prefill_step: prefills are padded to a multiple of so many tokens.
        window: earlier positions that are attended to; None for all.
        state_slots: for the recurrent states of at least `max_stored` prompts; None for a model without such states.
        end_ids: tokens at which the device stops a row by itself.
    """

    def __init__(
        self,
        *,
        num_slots: int,
        num_pages: int,
        page_size: int,
        pages_per_row: int,
        max_length: int,
        max_stored: int = MAX_PROMPTS_PER_PREFILL,
        num_lanes: int = 1,
        prefill_step: int = 1,
        window: int | None = None,
        state_slots: range | None = None,
        end_ids: Collection[int] = (),
    ):
        self.num_slots, self.page_size, self._max_length = num_slots, page_size, max_length
        self._has_whole_rows = pages_per_row == 1
        self._max_stored, self._num_lanes, self._prefill_step = max_stored, num_lanes, prefill_step
        self._window, self._end_ids = window, end_ids
        self._has_states, self._free_states = state_slots is not None, list(state_slots or ())
        self.in_flight: list[Row] = []
        self.pages = Pages(num_pages)
        self._stored: deque[SharedPrompt] = deque()
        self._unstored_sequels: list[SharedPrompt] = []
        self._num_joined = 0
        self.actions: list[Action] = []
        self.changes = Changes()

    def take_changes(self) -> tuple[list[Action], Changes]:
        """What has to be done in the cache, in this order, and what has changed in the slots, since the last call."""
        made = self.actions, self.changes
        self.actions, self.changes = [], Changes()
        return made

    @property
    def is_at_most_half_full(self) -> bool:
        return not any_rows(self._stored) and 2 * len(self.in_flight) <= self.num_slots

    # Rows in flight

    def make_room(self, num_steps: int) -> bool:
        """Give the rows in flight the pages of their next `num_steps` tokens, if there are enough; otherwise False."""
        growing = [(row, number) for row in self.in_flight if (number := self._num_missing(row, num_steps)) > 0]
        if sum(number for _, number in growing) > self.pages.num_free:
            return False
        for row, number in growing:
            row.pages += self.pages.take(number)
            self._forget_what_is_out_of_sight(row)
            self.changes.pages.add(row.slot)
        return True

    def leave(self, rows: Collection[Row], num_steps: int) -> None:
        """Take rows out; the last ones in flight move to their slots. The device is up to `num_steps` tokens ahead."""
        for row in sorted(rows, key=lambda row: row.slot, reverse=True):  # so that no row moves that leaves, too
            if row.is_finished and row.is_needed and row.sequel is not None:
                self._keep(row)
            self.pages.give_back(row.pages)
            last = self.in_flight.pop()
            if last is not row:
                self.in_flight[row.slot] = last
                self.changes.moved.append((row.slot, last.slot))
                self._copy_state(row.slot, last.slot)
                last.slot = row.slot
                if self._has_whole_rows:
                    length = min(len(last.tokens) + num_steps, self.page_size)
                    last.pages = self._copied(last.pages[0], length, last.pages)
                self.changes.pages.add(last.slot)
            row.slot, row.pages = None, []

    def _keep(self, row: Row) -> None:
        """Leave its tokens in the cache for its sequel, if they are still all there and there is room."""
        prompt, num_stored = row.sequel, len(row.tokens) - 1  # the last one may not have been an input yet
        prompt.tokens = row.tokens
        has_room = len(self._stored) < self._max_stored and not (self._has_whole_rows and self.pages.num_free == 0)
        # If only the host knew of the row's end, the device may have gone on, and a state cannot be rewound.
        is_state_lost = self._has_states and row.generated[-1] not in self._end_ids
        if None in row.pages or not has_room or is_state_lost:
            self._unstored_sequels.append(prompt)
            return
        if self._has_whole_rows:
            prompt.pages = self.pages.take(1, highest=True)
            self.actions.append(Copy(prompt.pages[0], row.pages[0], num_stored))
        else:
            prompt.pages = row.pages[: -(-num_stored // self.page_size)]
            self.pages.share(prompt.pages)
        prompt.num_stored = num_stored
        self._store(prompt, state_from=row.slot)

    def drop_unneeded(self, num_steps: int) -> list[Row]:
        """Let rows leave that are no longer needed, and prompts that need no more rows; see `leave`."""
        unneeded = [row for row in self.in_flight if not row.is_needed]
        for row in unneeded:
            row.is_finished = True
        self.leave(unneeded, num_steps)
        for prompt in [prompt for prompt in self._stored if not prompt.is_open]:
            self._forget(prompt)
        return unneeded

    def postpone(self, waiting: deque[SharedPrompt], keep: SharedPrompt | None = None) -> None:
        """Let a prompt without slots other than `keep`, or else the youngest row, wait until more pages are free."""
        prompt = next((prompt for prompt in reversed(self._stored) if prompt is not keep), None)
        if prompt is not None:
            self._forget(prompt)
            waiting.appendleft(prompt)
        else:
            row = max(self.in_flight, key=lambda row: row.order)
            self.leave([row], num_steps=0)
            waiting.appendleft(SharedPrompt(row.tokens, deque([row])))

    def drop_all(self) -> None:
        """Forget all rows and prompts, for good."""
        self.in_flight.clear(), self._stored.clear(), self._unstored_sequels.clear()

    # Waiting rows

    def admit(self, waiting: deque[SharedPrompt], num_steps: int) -> None:
        """Let rows join while there are slots and pages for them and their next `num_steps` tokens.

        Rows in flight wait for one prefill in a turn at most. The next row is one of the prompt with the fewest
        undecided ones.
        """
        waiting += self._unstored_sequels
        self._unstored_sequels.clear()
        has_to_hurry, has_prefilled, has_postponed = bool(self.in_flight), False, False
        while len(self.in_flight) < self.num_slots:
            prompt = next((each for each in _with_rows(self._stored) if each.num_undecided == 0), None) or min(
                _with_rows(self._stored), key=lambda each: each.num_undecided, default=None
            )
            is_for_others = prompt is None or (prompt.num_undecided > 0 and not has_postponed and any_rows(waiting))
            if is_for_others or not prompt.is_stored:
                if has_to_hurry and has_prefilled:
                    return
                has_prefilled = self._prefill_next(waiting)
                if has_prefilled:
                    continue
            if prompt is None:
                return
            if self._has_room(self._num_missing(prompt.rows[0], num_steps, prompt)):
                self._join(prompt, num_steps)
            elif self.in_flight or len(self._stored) == 1:
                return
            else:
                self.postpone(waiting, keep=prompt)
                has_postponed = True

    def _join(self, prompt: SharedPrompt, num_steps: int) -> None:
        row = prompt.rows[0]
        num_missing, num_full = self._num_missing(row, num_steps, prompt), prompt.num_stored // self.page_size
        row.pages, rest = prompt.pages[:num_full], prompt.num_stored % self.page_size
        self.pages.share(row.pages)
        if rest:
            row.pages += self._copied(prompt.pages[num_full], rest)
        row.pages += self.pages.take(num_missing - bool(rest))
        self._copy_state(len(self.in_flight), prompt.state_slot)
        prompt.rows.popleft()
        if not prompt.is_open:
            self._forget(prompt)
        row.slot, row.order = len(self.in_flight), self._num_joined
        self._num_joined += 1
        self.in_flight.append(row)
        self.changes.joined.append(row.slot)
        self.changes.pages.add(row.slot)

    def _prefill_next(self, waiting: deque[SharedPrompt]) -> bool:
        """Plan a prefill: the next pieces of prompts in the cache, or else new ones; several cost little more than one.

        Of waiting rows, only this lane's share is taken, unless it has free slots for more.
        """
        begun = [prompt for prompt in self._stored if not prompt.is_stored]
        prompts = self._with_pages(begun)
        if begun and not prompts:
            self._forget(begun[0])
            waiting.appendleft(begun[0])
            return True
        if not begun:
            num_waiting = sum(len(prompt.rows) for prompt in waiting)
            num_left = max(self.num_slots - len(self.in_flight), num_waiting // self._num_lanes)
            num_tokens = 0
            while num_left > 0 and any_rows(waiting):
                num_new = len(next(_with_rows(waiting)).tokens) - 1
                num_pages = -(-num_new // self.page_size)
                is_too_much = prompts and num_tokens + num_new > MAX_TOKENS_PER_PREFILL
                if is_too_much or not self._can_store(num_pages, waiting):
                    break
                prompt = _first_rows(waiting, num_left)
                prompt.pages = self.pages.take(num_pages, highest=True)
                num_tokens, num_left = num_tokens + num_new, num_left - len(prompt.rows)
                prompts.append(prompt)
                self._store(prompt, state_from=None)
            if not prompts:
                return False
            prompts = [prompt for prompt in prompts if not prompt.is_stored]
        starts = [prompt.num_stored for prompt in prompts]
        pieces = [prompt.tokens[prompt.num_stored : -1][:MAX_TOKENS_PER_PREFILL] for prompt in prompts]
        for prompt, piece in zip(prompts, pieces, strict=True):
            prompt.num_stored += len(piece)
        if pieces:
            num_padding = -sum(map(len, pieces)) % self._prefill_step
            pages, state_slots = [prompt.pages for prompt in prompts], [prompt.state_slot for prompt in prompts]
            self.actions.append(Prefill(pieces, pages, starts, num_padding, state_slots))
        return True

    def _with_pages(self, begun: Sequence[SharedPrompt]) -> list[SharedPrompt]:
        """The first of these, as many as one prefill takes and there are pages for; each then has its pages."""
        prompts, num_tokens = [], 0
        for prompt in begun[:MAX_PROMPTS_PER_PREFILL]:
            num_tokens += min(len(prompt.tokens) - 1 - prompt.num_stored, MAX_TOKENS_PER_PREFILL)
            num_missing = -(-(len(prompt.tokens) - 1) // self.page_size) - len(prompt.pages)
            has_room = num_missing <= 0 or self._has_room(num_missing)
            if not has_room or (prompts and num_tokens > MAX_TOKENS_PER_PREFILL):
                break
            prompt.pages += self.pages.take(num_missing, highest=True)
            prompts.append(prompt)
        return prompts

    def _can_store(self, num_pages: int, waiting: deque[SharedPrompt]) -> bool:
        """Whether there is room for another prompt; those that have no rows now make some if needed."""
        while len(self._stored) >= self._max_stored or not self._has_room(num_pages):
            idle = next((prompt for prompt in self._stored if not prompt.has_rows), None)
            if idle is None:
                return False
            self._forget(idle)
            waiting.append(idle)
        return True

    def _store(self, prompt: SharedPrompt, state_from: int | None) -> None:
        self._stored.append(prompt)
        if self._has_states:
            prompt.state_slot = self._free_states.pop()
            self._copy_state(prompt.state_slot, state_from)

    def _forget(self, prompt: SharedPrompt) -> None:
        self.pages.give_back(prompt.pages)
        if self._has_states:
            self._free_states.append(prompt.state_slot)
        prompt.pages, prompt.num_stored, prompt.state_slot = [], 0, None
        self._stored.remove(prompt)

    def _copy_state(self, slot: int, source: int | None) -> None:
        if self._has_states:
            self.actions.append(CopyState(slot, source))

    # Pages

    def _has_room(self, num_pages: int) -> bool:
        """Whether so many pages are free, and one more for each row in flight that may need it soon."""
        reserve = 0 if self._has_whole_rows else len(self.in_flight)
        return self.pages.num_free >= num_pages + reserve

    def _num_missing(self, row: Row, num_steps: int, prompt: SharedPrompt | None = None) -> int:
        """Pages that the row lacks for its next tokens; `prompt`: that whose full pages it will share."""
        # a row that is done stays at its last token, and writes its keys and values again
        num_positions = min(len(row.prompt) + len(row.generated) + num_steps, len(row.prompt) + self._max_length)
        num_there = len(row.pages) if prompt is None else prompt.num_stored // self.page_size
        return -(-num_positions // self.page_size) - num_there

    def _copied(self, source: int, length: int, given_back: Collection[int] = ()) -> list[int]:
        page = self.pages.take(1)
        self.actions.append(Copy(page[0], source, length))
        self.pages.give_back(given_back)
        return page

    def _forget_what_is_out_of_sight(self, row: Row) -> None:
        if self._window is not None:
            num_unseen = max(0, len(row.tokens) - 1 - self._window) // self.page_size
            self.pages.give_back(row.pages[:num_unseen])
            row.pages[:num_unseen] = [None] * num_unseen


def _with_rows(prompts: Iterable[SharedPrompt]) -> Iterator[SharedPrompt]:
    return (prompt for prompt in prompts if prompt.has_rows)


def _first_rows(waiting: deque[SharedPrompt], num_rows: int) -> SharedPrompt:
    """Take out the first prompt with at most `num_rows` of its rows, or all if more may follow; the others wait."""
    first = next(_with_rows(waiting))
    if len(first.rows) <= num_rows or first.may_grow:
        waiting.remove(first)
        return first
    return SharedPrompt(first.tokens, deque(first.rows.popleft() for _ in range(num_rows)))
