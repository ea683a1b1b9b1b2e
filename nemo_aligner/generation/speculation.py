"""Adaptive sampling: how many samples of a prompt run ahead of their rewards.

Each round of waiting for rewards costs a response's worth of decode steps, however few sequences run, so it is cheaper
to start samples that turn out to be surplus. Acceptance goes by sample number, so the accepted ones stay the same.
"""

import math
from collections.abc import Collection

from nemo_aligner.generation.need import Judgement, Need

_HISTORY = 0.5  # the weight of the earlier phases, at the start of each new one
_SAMPLES_PER_EXPECTED = 1.0  # how many samples run ahead, for each that an acceptance is expected to take
_BATCHES = 2.0  # break-even batches that the unsolved prompts share


class Speculation:
    """Decides how many samples of each unsolved prompt start before earlier samples have their rewards.

    It remembers the pass rate from phase to phase. All ranks of a replica make the same calls.
    """

    def __init__(self) -> None:
        self._num_judged = self._num_accepted = 0.0
        self._open: dict[Need, None] = {}  # unsolved prompts, in order

    def begin(self, needs: Collection[Need], break_even_batch: int, cheap_batch: int | None) -> None:
        """Start a sampling phase, and set how many samples of each prompt start before earlier ones have rewards.

        This applies to the prompts in `needs` that are sampled adaptively. Together they start as many samples as fill
        a batch of `cheap_batch` sequences or, if `cheap_batch` is None, as many as the observed pass rate justifies.
        """
        self._open = dict.fromkeys(need for need in needs if need.is_adaptive)
        if self._open:
            self._num_judged, self._num_accepted = _HISTORY * self._num_judged, _HISTORY * self._num_accepted
            self._break_even, self._cheap_batch, self._level = break_even_batch, cheap_batch, 0
            self._raise_level()

    def observe(self, need: Need, judgement: Judgement) -> None:
        """Update the pass rate with a prompt's new rewards, and raise the number of concurrent samples if justified.

        Call this before passing the same `judgement` to `need.judge`.
        """
        if need not in self._open:
            return
        self._num_judged += len(judgement.scored)
        self._num_accepted += judgement.num_accepted - need.num_accepted
        if judgement.first_surplus is not None:
            del self._open[need]
        self._raise_level()

    def _raise_level(self) -> None:
        """Recompute how many samples run at once for each accepted response that an unsolved prompt still lacks.

        If this number has risen, apply it to all unsolved prompts. It never falls, because started samples cannot be
        recalled.
        """
        if not self._open:
            return
        first = next(iter(self._open))
        num_missing = len(self._open) * first.num_wanted
        level = self._level_for_pass_rate(first) if self._cheap_batch is None else self._cheap_batch // num_missing
        if level > self._level:
            self._level = level
            for need in self._open:
                need.run_ahead(level)

    def _level_for_pass_rate(self, need: Need) -> int:
        expected = (self._num_judged + 2) / (self._num_accepted + 1)
        share = _BATCHES * self._break_even / (len(self._open) * need.num_wanted)
        level = min(need.max_rollouts, math.floor(max(_SAMPLES_PER_EXPECTED * expected, share)))
        return need.max_rollouts if self._is_another_round_dearer(need, level, pass_rate=1 / expected) else level

    def _is_another_round_dearer(self, need: Need, level: int, pass_rate: float) -> bool:
        """Return whether starting all samples at once is expected to be cheaper than risking a second sampling round.

        The alternative starts only `level` samples for each accepted response that is wanted, and waits for their
        rewards. However few samples a round has, it costs as much as a break-even batch: the number of sequences that
        cost as much as a decode step's fixed overhead.
        """
        num_missing, failure = len(self._open) * need.num_wanted, (1 - pass_rate) ** level
        num_saved = num_missing * (1 - failure) * (need.max_rollouts / need.num_wanted - level)
        return num_saved < self._break_even * (1 - (1 - failure) ** num_missing)
