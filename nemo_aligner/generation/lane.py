"""A batch of rows decoded together, in the slots of one KV cache, by this pipeline stage's part of the model.

The engine calls a lane once per turn. The turn is first planned on the host, by the `Schedule`: finished rows leave and
waiting rows join, after a prefill of their prompts if needed. It then runs on the device. With several stages, each has
as many lanes as there are stages, and all stages plan the same turns.

The host runs ahead of the device: it reads tokens only after queueing the steps that follow them. A row may therefore
be decoded a few tokens past its end; these are dropped.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from megatron.core import parallel_state

from nemo_aligner.compat.torch import captured_collectives
from nemo_aligner.generation.attention import DecodeAttention, PrefillAttention
from nemo_aligner.generation.cuda_graph import StepGraphs, graph_size
from nemo_aligner.generation.ends import EndStrings
from nemo_aligner.generation.invalid_logits import InvalidLogitsError
from nemo_aligner.generation.kv_cache import KVCache, bytes_per_position, min_over_ranks, usable_memory
from nemo_aligner.generation.rows import Decoding, DeviceRows, Row, SharedPrompt, Snapshot, advance_
from nemo_aligner.generation.schedule import MAX_PROMPTS_PER_PREFILL, Action, Copy, CopyState, Prefill, Schedule
from nemo_aligner.generation.state_cache import StateCache, fit_states
from nemo_aligner.layers.dispatch import has_kernels
from nemo_aligner.layers.forward import forward, vocabulary_logits
from nemo_aligner.layers.heads import cos_and_sin
from nemo_aligner.layers.recurrence import StateSpec
from nemo_aligner.layers.sublayer import KVSpec
from nemo_aligner.layers.weights import Weights, find_weights_of_chunks
from nemo_aligner.log import log
from nemo_aligner.tensors import round_up, to_device_async

# On a GPU, prefills are padded to a multiple of this many tokens. cuBLAS picks a different kernel for nearly every
# number of tokens, and loading one makes the host wait for all copies in flight: 0.2 s if they are the optimizer state.
# With padding, a given number of prompts yields only a few sizes, whose kernels are loaded in the first steps. On
# average 128 tokens are padding, 3 % of 4096; below 256 tokens the share is larger, but there a GEMM takes as long as
# reading its weights.
PREFILL_STEP = 256
# Positions of a page on a GPU. A row wastes half a page on average. On a CPU a page holds a whole row: its attention is
# a product of matrices, which have to be in one piece.
PAGE_SIZE = 64
# Cache capacity is rounded up to a multiple of this many positions, so that batches of similar length share one cache.
CAPACITY_STEP = 64


@dataclass
class Turn:
    """What a stage runs in a lane's turn, in order, and the rows that finished before it.

    Attributes:
        num_rows: rows decoded after the actions, on a GPU possibly padded with idle ones; 0 for no decode step.
    """

    finished: list[Row] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    num_rows: int = 0

    @property
    def is_idle(self) -> bool:
        return not (self.actions or self.num_rows)

    def sizes_of_messages(self) -> list[int]:
        """Number of tokens in each tensor of hidden states sent to the next stage."""
        prefills = [action.num_tokens for action in self.actions if isinstance(action, Prefill)]
        return prefills + [self.num_rows] * (self.num_rows > 0)


class Lane:
    """Runs rows through a stage's part of the model, turn by turn; call `begin` first.

    Args:
        chunks: the stage's `GPTModel`, or several with virtual stages.
        max_rows: maximum number of rows in flight; lowered if memory is short.
        num_lanes: lanes of this stage, as many as there are stages. A single lane has the whole model, so it samples
            and advances in one step.
    """

    def __init__(self, chunks: Sequence[torch.nn.Module], max_rows: int, num_lanes: int):
        self._chunks, self._max_rows, self._num_lanes = chunks, max_rows, num_lanes
        self._is_alone = is_alone = num_lanes == 1
        self._device = next(chunks[0].parameters()).device
        # Without kernels a GPU decodes like a CPU: torch's attention reads lengths on the host, which no graph can.
        self._on_gpu = has_kernels(next(chunks[0].parameters()))
        # How far the host runs ahead: steps per turn, and snapshots not yet read. On a CPU the host is the device.
        self._steps_a_turn, self._snapshots_behind = (2 if is_alone else 1, 1) if self._on_gpu else (1, 0)
        self._prefill_step, self._page_size = (PREFILL_STEP, PAGE_SIZE) if self._on_gpu else (1, None)
        self.turn = Turn()
        self._rope_T2A: torch.Tensor | None = None
        self._device_rows: DeviceRows | None = None
        self._table_RN: torch.Tensor | None = None
        # between stages: hidden states in and out, and the tokens that the last stage samples
        self._hidden_RH: torch.Tensor | None = None
        self._sampled_R: torch.Tensor | None = None
        self._graphs: StepGraphs | None = None
        # a first run compiles kernels, and tells those of experts where their parameters are
        self._warm_sizes: dict[tuple[int, Decoding], set[tuple[int, int]]] = {}
        self._warm_parameters = ()
        self._last_made: tuple[tuple | None, int] = (None, 0)  # the request, and the number of pages that fit
        self.release()

    def release(self) -> None:
        """Free the memory of the KV caches.

        The CUDA graphs are kept, with the logits and other buffers of a step: they are valid again if the caches get
        the same memory again, as they do from one training step to the next while prompt lengths are similar.
        """
        if not captured_collectives.IS_TOLD_OF_SHUTDOWN and parallel_state.get_tensor_model_parallel_world_size() > 1:
            self._graphs = None
        self._weights: list[Weights] = []  # gathered experts are copies
        self._cache: KVCache | None = None
        self._is_limited = False  # by memory

    @property
    def in_flight(self) -> list[Row]:
        return self._schedule.in_flight

    @property
    def tokens_per_turn(self) -> int:
        return len(self.in_flight) * self._steps_a_turn

    # Memory

    def begin(
        self,
        num_rows: int,
        prompts: Collection[SharedPrompt],
        decoding: Decoding,
        share: float,
        longest: int | None = None,
    ) -> None:
        """Allocate the KV cache and the state that goes with the rows in flight.

        Args:
            num_rows: maximum number of rows in flight in this lane.
            share: fraction of the free memory that this lane may use.
            longest: see `Engine.begin`.
        """
        self._weights, self._decoding, self._snapshots = find_weights_of_chunks(self._chunks), decoding, deque()
        num_slots = min(num_rows, self._max_rows)
        # prompts stay while their rows are in flight
        may_grow = longest is not None or any(prompt.may_grow for prompt in prompts)
        num_prompts = len(prompts) if longest is None else max(num_rows, len(prompts))
        num_stored = min(num_prompts, MAX_PROMPTS_PER_PREFILL + num_slots * may_grow)
        cache = self._make_cache(num_slots, num_stored, longest or max(len(prompt.tokens) for prompt in prompts), share)
        size = (len(cache.table_RN), cache.capacity)
        state_slots = None if cache.states is None else cache.states.prompt_slots
        if state_slots is not None:
            num_slots, num_stored = min(num_slots, len(cache.table_RN)), min(num_stored, len(state_slots))
        num_spare = cache.num_pages - num_slots  # rows come first
        if may_grow:  # but only those of prompts in the cache join
            num_spare = max(num_spare, cache.num_pages // 2)
        num_stored = min(num_stored, max(1, num_spare))
        self._schedule = Schedule(
            num_slots=min(num_slots, cache.num_pages - num_stored),
            num_pages=cache.num_pages,
            page_size=cache.page_size,
            pages_per_row=cache.table_RN.size(1),
            max_length=decoding.max_length,
            max_stored=num_stored,
            num_lanes=self._num_lanes,
            prefill_step=self._prefill_step,
            window=self._weights[0].window,
            state_slots=state_slots,
            end_ids=decoding.end_ids,
        )
        if self._device_rows is None or not self._device_rows.matches(*size, decoding):
            self._device_rows = DeviceRows(*size, decoding, self._device)
            if (rotary := self._weights[0].rotary) is not None:
                self._rope_T2A = cos_and_sin(rotary(cache.capacity).flatten(1).chunk(2, dim=1)[0].to(self._device))
        self._device_rows.clear_(slice(None))
        cache.table_RN.fill_(cache.num_pages)
        if not self._is_alone and (self._hidden_RH is None or len(self._hidden_RH) != size[0]):
            hidden_size = self._chunks[0].config.hidden_size
            self._hidden_RH = torch.empty(size[0], hidden_size, dtype=self._weights[0].dtype, device=self._device)
            self._sampled_R = torch.empty(size[0], dtype=torch.int64, device=self._device)
        between_stages = None if self._hidden_RH is None else self._hidden_RH.data_ptr()
        parameters = tuple(weights.pointers() for weights in self._weights)
        reads = (parameters, cache.pointers, size, between_stages, self._device_rows)  # and the angles
        # the ranks of a replica capture their collectives together, or none does
        if not min_over_ranks(int(parameters == self._warm_parameters)):
            self._warm_sizes, self._warm_parameters = {}, parameters
        if not min_over_ranks(int(self._graphs is not None and self._graphs.are_valid_for(reads))):
            self._graphs = StepGraphs(self._step, reads, self._warm_sizes.setdefault((cache.capacity, decoding), set()))

    def _make_cache(self, num_slots: int, num_stored: int, longest: int, share: float) -> KVCache:
        """For rows in flight and prompts whose rows wait, of up to `longest` tokens; as before if that fits."""
        longest = round_up(longest, self._prefill_step)  # each change of the capacity captures all CUDA graphs again
        decoding, capacity = self._decoding, round_up(longest + self._decoding.max_length, CAPACITY_STEP)
        page_size = self._page_size or capacity
        pages_per_row = capacity // page_size
        pages_per_prompt = -(-longest // page_size)
        wanted = num_slots * pages_per_row + num_stored * pages_per_prompt
        if self._fits(num_slots, num_stored, wanted, page_size, capacity):
            return self._cache
        self._cache = None
        request, (last_request, last_num_pages) = (num_slots, capacity, decoding), self._last_made
        is_again = request == last_request
        if not is_again:
            self._graphs = None  # they can no longer become valid, and their memory may be needed
        weights, layers = self._weights[0], [layer for each in self._weights for layer in each.with_cache(KVSpec)]
        sizes = {"num_layers": len(layers), **(layers[0].cache if layers else KVSpec(1, 1))._asdict()}
        bytes_per_page = max(1, page_size * bytes_per_position(**sizes, dtype=weights.dtype))
        memory = int(usable_memory(self._device) * share)
        if weights.state is not None:
            num_recurrent = sum(len(each.with_cache(StateSpec)) for each in self._weights)
            bytes_per_state = max(1, num_recurrent * weights.state.num_bytes(weights.dtype))
            for_states = max(memory // 2, memory - (wanted + 1) * bytes_per_page)
            num_slots, num_stored = fit_states(num_slots, num_stored, min_over_ranks(for_states // bytes_per_state))
            wanted = num_slots * pages_per_row + num_stored * pages_per_prompt
            memory -= (num_slots + num_stored) * bytes_per_state
        fitting = min_over_ranks(memory // bytes_per_page) - 1  # and one for idle rows
        num_pages = min(wanted, fitting)
        if is_again and num_pages < wanted and last_num_pages <= num_pages <= last_num_pages * 9 // 8:
            num_pages = last_num_pages  # the graphs were captured for a cache of that size
        num_pages = max(num_pages, pages_per_row + 1)  # a row, and the last page of its prompt

        if self._table_RN is None or self._table_RN.shape != (num_slots, pages_per_row):
            self._table_RN = torch.empty(num_slots, pages_per_row, dtype=torch.int32, device=self._device)

        def cache() -> KVCache:
            states = None
            if weights.state is not None:
                states = StateCache(weights.state, num_recurrent, num_slots, num_stored, weights.dtype, self._device)
            paging = {"num_pages": num_pages, "page_size": page_size, "table_RN": self._table_RN}
            return KVCache(**sizes, **paging, dtype=weights.dtype, states=states)

        while (made := _unless_out_of_memory(cache)) is None:
            if num_pages == pages_per_row + 1:
                raise torch.OutOfMemoryError(
                    f"rollouts: no memory for keys and values of a single row of {capacity} tokens and its prompt, "
                    f"{(num_pages + 1) * bytes_per_page / 2**20:.0f} MiB; lower model.rs.length_params.max_length or "
                    "raise model.tensor_model_parallel_size"
                )
            num_pages = max(num_pages // 2, pages_per_row + 1)
        self._cache, self._last_made, self._is_limited = made, (request, num_pages), num_pages < wanted
        log.info(
            f"rollouts: {made.num_bytes / 2**20:,.0f} MiB for keys and values of {num_pages * page_size:,} tokens, of "
            f"at most {num_slots} rows with up to {capacity:,} tokens each"
        )
        if made.states is not None:
            log.info(f"rollouts: {made.states.num_bytes / 2**20:,.0f} MiB for the states of recurrent layers")
        if pages_per_row == 1 and num_pages <= num_slots:
            log.warning(
                f"rollouts: memory for the keys and values of {num_pages - 1} rows in flight instead of {num_slots}; "
                "the others wait for a free slot"
            )
        return made

    def _fits(self, num_slots: int, num_stored: int, num_pages: int, page_size: int, capacity: int) -> bool:
        cache = self._cache
        if cache is None or cache.capacity < capacity or len(cache.table_RN) < num_slots:
            return False
        if cache.states is not None and len(cache.states.prompt_slots) < num_stored:
            return False
        # a cache limited by memory is kept, unless the same memory holds more pages of this size
        can_hold = cache.num_pages * cache.page_size // page_size if self._is_limited else num_pages
        return cache.num_pages >= min(num_pages, can_hold)

    # Planning a turn, on the host

    @property
    def is_at_most_half_full(self) -> bool:
        return self._schedule.is_at_most_half_full

    def plan(self, waiting: deque[SharedPrompt], end_strings: EndStrings) -> None:
        """Process the snapshots that are due, let rows leave and join, and set the next `turn`.

        Raises:
            InvalidLogitsError: when the logits of a row in flight are NaN or infinite; the turn is then idle.
        """
        self.turn, turn, schedule = Turn(), Turn(), self._schedule
        num_before = len(self.in_flight)
        turn.finished += schedule.drop_unneeded(self._num_steps_ahead())
        while self._snapshots and (len(self._snapshots) > self._snapshots_behind or not self._are_needed()):
            turn.finished += self._process_snapshot(end_strings)
        while not schedule.make_room(self._num_steps_ahead()):
            if self._snapshots:  # rows may have finished
                turn.finished += self._process_snapshot(end_strings)
            else:
                schedule.postpone(waiting)
        num_left = len(self.in_flight)
        schedule.admit(waiting, self._steps_a_turn)
        turn.actions, changes = schedule.take_changes()
        for slot, source in changes.moved:
            self._device_rows.move_(slot, source)
        self._device_rows.clear_(slice(num_left, num_before))
        if changes.joined:
            self._device_rows.put_(changes.joined, [self.in_flight[slot] for slot in changes.joined])
        pages = {slot: self.in_flight[slot].pages for slot in changes.pages if slot < len(self.in_flight)}
        pages |= dict.fromkeys(range(len(self.in_flight), num_before), ())
        if pages:
            self._cache.assign_(pages)
        if self._are_needed():
            padded = min(graph_size(len(self.in_flight), self._decoding.max_length), len(self._cache.table_RN))
            turn.num_rows = padded if self._on_gpu else len(self.in_flight)
        self.turn = turn

    def give_up(self) -> None:
        """Drop all rows, finished or not."""
        self._device_rows.clear_(slice(None))
        self._schedule.drop_all(), self._snapshots.clear()

    def _num_steps_ahead(self) -> int:
        """Tokens by which the device is ahead of what the host has seen once the next turn has run."""
        return self._steps_a_turn * (len(self._snapshots) + 1)

    def _are_needed(self) -> bool:
        """Whether any row may need another decode step."""
        ahead = self._steps_a_turn * len(self._snapshots)
        return any(len(row.generated) + ahead < self._decoding.max_length for row in self.in_flight)

    def _process_snapshot(self, end_strings: EndStrings) -> list[Row]:
        """Append the new tokens of the oldest snapshot to their rows; returns the finished rows, which leave."""
        finished = []
        for row, tokens, logprobs, is_invalid in self._snapshots.popleft().new_tokens():
            row.extend(tokens, logprobs, self._decoding, end_strings.are_completed_by)
            if is_invalid and not row.is_finished:
                raise InvalidLogitsError(row.prompt, len(row.generated))
            if row.is_finished:
                finished.append(row)
        self._schedule.leave(finished, self._num_steps_ahead())
        return finished

    # Running a turn, on the device

    def run(self, chunk: int, received: list[torch.Tensor]) -> list[torch.Tensor]:
        """Queue a chunk's part of the turn; takes hidden states from the previous stage, returns those for the next.

        Each chunk fills its own layers of the pages, which a turn may use several times.
        """
        turn, weights, received, outputs = self.turn, self._weights[chunk], deque(received), []
        kv_layers, state_layers = map(weights.cache_layers, (KVSpec, StateSpec)) if turn.actions else (None, None)
        for action in turn.actions:
            if isinstance(action, Copy):
                self._cache.copy_page_(action.page, action.source, action.length, kv_layers)
            elif isinstance(action, CopyState):
                self._cache.states.copy_(action.slot, action.source, state_layers)
            else:
                outputs.append(self._prefill(action, weights, received.popleft() if received else None))
        if turn.num_rows:
            if received:
                self._hidden_RH[: turn.num_rows] = received.popleft()
            step = self._graphs.run if self._on_gpu else self._step
            for _ in range(self._steps_a_turn):
                step(turn.num_rows, chunk)
            if self._is_alone:
                self._take_snapshot()
            else:
                outputs.append(self._hidden_RH[: turn.num_rows])
        return [] if weights.output is not None else outputs

    @property
    def sampled(self) -> torch.Tensor:
        """The buffer for a turn's tokens, int64 [rows]: written by the last stage, received by the others."""
        return self._sampled_R[: self.turn.num_rows]

    def advance(self) -> None:
        """Advance the rows by the tokens sampled in a turn."""
        advance_(self.sampled, self._device_rows)
        self._take_snapshot()

    def _take_snapshot(self) -> None:
        self._snapshots.append(Snapshot(self._device_rows, self.in_flight, self._steps_a_turn))

    def _prefill(self, prefill: Prefill, weights: Weights, hidden_MH: torch.Tensor | None) -> torch.Tensor:
        attention = PrefillAttention(weights, self._rope_T2A, self._cache, prefill)
        # numpy converts a list far faster than torch
        tokens = [token for tokens in prefill.tokens for token in tokens] + [0] * prefill.num_padding
        tokens_M = to_device_async(torch.from_numpy(np.array(tokens)), self._device)
        return forward(weights, tokens_M, attention.position_M, attention, hidden_MH)

    def _step(self, num_rows: int, chunk: int) -> None:
        """One decode step for the first `num_rows` rows; all its inputs are on the device."""
        weights = self._weights[chunk]
        tokens_B, positions_B = self._device_rows.newest_tokens(num_rows)
        is_done_B = self._device_rows.is_done_R[:num_rows]
        attention = DecodeAttention(weights, self._rope_T2A, self._cache, positions_B, is_done_B)
        hidden_BH = None if self._is_alone else self._hidden_RH[:num_rows]
        hidden_BH = forward(weights, tokens_B, positions_B, attention, hidden_BH)
        if weights.output is None:
            self._hidden_RH[:num_rows] = hidden_BH
            return
        sampled_B = self._device_rows.sample(self._logits(hidden_BH))
        if self._is_alone:
            advance_(sampled_B, self._device_rows)
        else:
            self._sampled_R[:num_rows] = sampled_B

    def _logits(self, hidden_BH: torch.Tensor) -> torch.Tensor:
        """Next-token logits of the first rows, [B, V]."""
        return vocabulary_logits(self._weights[-1], hidden_BH)


def _unless_out_of_memory(make: Callable):
    """The result of `make`, or None on all ranks of the replica if one of them runs out of memory."""
    made = None
    with contextlib.suppress(torch.OutOfMemoryError):
        made = make()
    return made if min_over_ranks(int(made is not None)) else None
