"""Lets a phase of sampling reuse the prefills of the phase before, as a greedy validation follows a sampled one.

Only the actions before a phase's first decode step count, since their results depend on nothing that was sampled.
"""

import contextlib
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field

from nemo_aligner.generation.kv_cache import Entries
from nemo_aligner.generation.scheduler import Action, Prefill
from nemo_aligner.layers.records import tensors_of
from nemo_aligner.layers.weights import Weights

_SHARE_OF_MEMORY = 0.25  # of what the KV cache leaves free


@dataclass
class _Phase:
    """A phase's first actions, each with the keys and values that it has computed, and what these depend on."""

    conditions: object = None
    actions: list[tuple[str, Entries | None]] = field(default_factory=list)


_kept: ContextVar[_Phase | None] = ContextVar("kept_prefills", default=None)


@contextlib.contextmanager
def keeping_prefills() -> Iterator[None]:
    """Keep the keys and values of each phase's prompts for the next phase within this context."""
    token = _kept.set(_Phase())
    try:
        yield
    finally:
        _kept.reset(token)


class PrefillReuse:
    """Follows a phase's actions, and restores the result of each prefill while they equal those of the kept phase."""

    def __init__(self, kept: _Phase, spare_bytes: int):
        self._actions = kept.actions
        self._spare_bytes = spare_bytes * _SHARE_OF_MEMORY
        self._num_done = 0

    @classmethod
    def of(cls, weights: Weights, sizes: tuple, spare_bytes: Callable[[], int]) -> "PrefillReuse | None":
        """Begin a phase whose KV cache has these `sizes`. Return None outside `keeping_prefills`."""
        if (kept := _kept.get()) is None:
            return None
        # A subclass may edit weights between the phases, through `data`, which torch's versions do not count.
        conditions = sizes, [tensor.sum().item() for tensor in tensors_of(weights)]
        if conditions != kept.conditions:
            kept.conditions = conditions
            kept.actions.clear()
        return cls(kept, spare_bytes())

    def follow(self, action: Action) -> Entries | None:
        """Note that `action` is next. Return what it computed in the kept phase, or None if that had another one."""
        # As text, because the scheduler goes on changing the lists of pages.
        plan = repr((action.tokens, action.pages, action.starts) if isinstance(action, Prefill) else action)
        index = self._num_done
        self._num_done += 1
        if index < len(self._actions) and self._actions[index][0] == plan:
            return self._actions[index][1]
        self._actions[index:] = [(plan, None)]
        return None

    def keep(self, entries: Entries) -> None:
        """Keep the result of the prefill that `follow` was last given, if there is memory for it."""
        self._spare_bytes -= sum(each.nbytes for each in entries.values)
        if self._spare_bytes > 0:
            plan, _ = self._actions[self._num_done - 1]
            self._actions[self._num_done - 1] = plan, entries
