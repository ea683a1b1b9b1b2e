"""The host's record of the running sequences. It is kept in arrays, so that Python code runs only for events.

A sequence changes its slot when another one leaves, but keeps its entry in the arrays.

Legend: B running sequences, E entries, L maximum number of generated tokens, K decode steps per turn, N new tokens.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from nemo_aligner.generation.ends import EndStrings
from nemo_aligner.generation.invalid_logits import InvalidLogitsError
from nemo_aligner.generation.sequence import Decoding, Sequence


class Roster(NamedTuple):
    """The entry and ticket of the sequence in each slot when a snapshot was taken, int64 [B].

    A ticket tells apart the sequences that use the same entry one after another.
    """

    entry_B: np.ndarray
    ticket_B: np.ndarray


class RunningSequences:
    """The running sequences and their generated tokens, indexed and iterated by slot. Slots have no gaps."""

    def __init__(self, num_slots: int, decoding: Decoding):
        self._decoding = decoding
        self._by_slot: list[Sequence] = []
        self._by_entry: dict[int, Sequence] = {}
        self._free_entries, self._num_added = list(range(num_slots))[::-1], 0
        self._entry_B: np.ndarray = np.zeros(num_slots, np.int64)
        self._ticket_E = np.zeros_like(self._entry_B)
        self._prompt_length_E = np.zeros_like(self._entry_B)
        self._num_generated_E = np.zeros_like(self._entry_B)
        self._limit_E = np.zeros_like(self._entry_B)
        self._num_pages_E = np.zeros_like(self._entry_B)
        self._tokens_EL: np.ndarray = np.empty((num_slots, decoding.max_length), np.int32)
        self._logprobs_EL: np.ndarray = np.empty((num_slots, decoding.max_length), np.float32)

    def __len__(self) -> int:
        return len(self._by_slot)

    def __iter__(self) -> Iterator[Sequence]:
        return iter(self._by_slot)

    def __getitem__(self, slot: int) -> Sequence:
        return self._by_slot[slot]

    def add(self, sequence: Sequence) -> None:
        """Add a sequence in the batch's next free slot. The sequence must already have its first KV cache pages."""
        entry, sequence.slot = self._free_entries.pop(), len(self._by_slot)
        self._by_slot.append(sequence)
        self._num_added += 1
        self._by_entry[entry], self._entry_B[sequence.slot], self._ticket_E[entry] = sequence, entry, self._num_added
        self._prompt_length_E[entry], self._num_generated_E[entry] = len(sequence.prompt), len(sequence.generated)
        self._limit_E[entry] = sequence.max_length or self._decoding.max_length
        self._num_pages_E[entry] = len(sequence.pages)

    def remove(self, sequence: Sequence) -> Sequence:
        """Remove a sequence from the batch, after bringing its generated tokens and log-probability up to date.

        Return the sequence that was in the batch's last slot. That sequence moves to the freed slot, unless it is the
        removed sequence itself.
        """
        entry, slot = int(self._entry_B[sequence.slot]), sequence.slot
        self._catch_up(entry, int(self._num_generated_E[entry]))
        self._ticket_E[entry] = 0
        self._free_entries.append(entry)
        del self._by_entry[entry]
        last = self._by_slot.pop()
        if last is not sequence:
            self._by_slot[slot], self._entry_B[slot], last.slot = last, self._entry_B[last.slot], slot
        sequence.slot = -1
        return last

    def num_generated(self, sequence: Sequence) -> int:
        """Return how many tokens the sequence has generated, as far as the host has seen."""
        return int(self._num_generated_E[self._entry_B[sequence.slot]])

    def note_pages(self, sequences: list[Sequence]) -> None:
        """Record how many KV cache pages each of these sequences has. Call this after they have received more pages."""
        self._num_pages_E[self._entry_B[[each.slot for each in sequences]]] = [len(each.pages) for each in sequences]

    def youngest(self) -> Sequence:
        return self._by_slot[int(self._ticket_E[self._entries].argmax())]

    def lacking_pages(self, num_steps: int, page_size: int) -> tuple[list[Sequence], list[int]]:
        """Return the sequences that need more KV cache pages for their next `num_steps` tokens, and how many each."""
        entry_B = self._entries
        # a finished sequence stays at its last token, and writes its keys and values again
        generated_B = np.minimum(self._num_generated_E[entry_B] + num_steps, self._decoding.max_length)
        lacking_B = -(-(self._prompt_length_E[entry_B] + generated_B) // page_size) - self._num_pages_E[entry_B]
        slots = np.flatnonzero(lacking_B > 0)
        return [self._by_slot[slot] for slot in slots.tolist()], lacking_B[slots].tolist()

    def may_go_on_after(self, num_steps: int) -> bool:
        """Return whether any sequence may still need a decode step after the next `num_steps` steps."""
        return bool((self._num_generated_E[self._entries] + num_steps < self._decoding.max_length).any())

    def roster(self) -> Roster:
        return Roster(self._entries.copy(), self._ticket_E[self._entries])

    def update(
        self, roster: Roster, progress_BX: np.ndarray, logprobs_BK: np.ndarray, end_strings: EndStrings
    ) -> list[Sequence]:
        """Record the newly sampled tokens and their log-probabilities, and return the sequences that have finished.

        `progress_BX` is a snapshot of the device's batch (see `device_batch.progress`). `roster` says which sequence
        each slot held when the snapshot was taken.

        Raises:
            InvalidLogitsError: if the logits of a sequence that has not finished were NaN or infinite.
        """
        entry_B, num_steps = roster.entry_B, logprobs_BK.shape[1]
        is_running_B = self._ticket_E[entry_B] == roster.ticket_B
        end_B = progress_BX[:, 0] + 1 - self._prompt_length_E[entry_B]
        index_BK = end_B[:, None] - np.arange(num_steps, 0, -1)
        is_new_BK = (index_BK >= self._num_generated_E[entry_B, None]) & (index_BK < self._limit_E[entry_B, None])
        is_new_BK &= is_running_B[:, None]
        slot_N, index_N, token_N = is_new_BK.nonzero()[0], index_BK[is_new_BK], progress_BX[:, 2:][is_new_BK]
        entry_N = entry_B[slot_N]
        self._tokens_EL[entry_N, index_N], self._logprobs_EL[entry_N, index_N] = token_N, logprobs_BK[is_new_BK]
        running = entry_B[is_running_B]
        self._num_generated_E[running] = np.minimum(end_B[is_running_B], self._limit_E[running])

        may_end_N = end_strings.may_complete(token_N)
        for token in self._decoding.end_ids:
            may_end_N |= token_N == token
        may_end_N &= index_N >= self._decoding.min_length
        is_finished_B = is_running_B & (end_B >= self._limit_E[entry_B])
        for slot, entry, index in zip(*(each[may_end_N].tolist() for each in (slot_N, entry_N, index_N)), strict=True):
            is_finished_B[slot] |= self._ends_after(entry, index + 1, end_strings)
        for entry in entry_B[is_running_B & ~is_finished_B & (progress_BX[:, 1] != 0)].tolist():
            raise InvalidLogitsError(self._by_entry[entry].prompt, int(self._num_generated_E[entry]))
        finished = [self._by_entry[entry] for entry in entry_B[is_finished_B].tolist()]
        for sequence in finished:
            sequence.is_finished = True
        return finished

    @property
    def _entries(self) -> np.ndarray:
        return self._entry_B[: len(self._by_slot)]

    def _ends_after(self, entry: int, length: int, end_strings: EndStrings) -> bool:
        """Return whether the sequence at array index `entry` has ended within its first `length` generated tokens.

        If token number `length` is an end token or completes a stop string, the sequence is marked as ended, and the
        tokens that the device has sampled after the end are dropped.
        """
        sequence = self._by_entry[entry]
        if not sequence.is_end:
            self._catch_up(entry, length)
            is_end_token = sequence.generated[-1] in self._decoding.end_ids
            if is_end_token or end_strings.are_completed_by(sequence.prompt, sequence.generated):
                sequence.is_end, self._num_generated_E[entry] = True, length
        return sequence.is_end

    def _catch_up(self, entry: int, length: int) -> None:
        sequence = self._by_entry[entry]
        if (known := len(sequence.generated)) < length:
            sequence.generated += self._tokens_EL[entry, known:length].tolist()
            sequence.logprob += float(self._logprobs_EL[entry, known:length].sum(dtype=np.float64))
            sequence.last_logprob = float(self._logprobs_EL[entry, length - 1])
