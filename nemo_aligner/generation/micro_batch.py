"""A pipeline micro-batch: sequences that are decoded together, in one KV cache, by this stage's part of the model.

The engine calls a micro-batch once per turn. The turn is first planned on the host, by the `Scheduler`: finished
sequences leave and waiting ones are admitted, after a prefill of their prompts if needed. It then runs on the device,
with a number of operations that does not depend on how many sequences start or end. With several stages, each has as
many micro-batches as there are stages, and all stages plan the same turns.

The host runs ahead of the device: it reads tokens only after queueing the steps that follow them. A sequence may
therefore be decoded a few tokens past its end; these are dropped.
"""

import contextlib
import math
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from megatron.core import parallel_state

from nemo_aligner.common.flag_names import named
from nemo_aligner.common.log import log
from nemo_aligner.common.tensors import round_up, to_device_async
from nemo_aligner.common.terminal import Progress
from nemo_aligner.distributed.agreement import world_size
from nemo_aligner.distributed.out_of_memory import Backoff, out_of_memory_error
from nemo_aligner.generation.attention import DecodeAttention, PrefillAttention
from nemo_aligner.generation.cuda_graph import StepGraphs, graph_size
from nemo_aligner.generation.device_batch import DeviceBatch, Snapshot, advance_
from nemo_aligner.generation.ends import EndStrings
from nemo_aligner.generation.kept_prefills import PrefillReuse
from nemo_aligner.generation.kv_cache import KVCache, bytes_per_position, min_over_ranks, usable_memory
from nemo_aligner.generation.pacing import break_even_batch, concurrent_sequences, pacing_for, page_size_for
from nemo_aligner.generation.prefixes import MOST_PREFIXES
from nemo_aligner.generation.reordered_weights import ReorderedWeights
from nemo_aligner.generation.reserved_memory import vacate_reserved
from nemo_aligner.generation.running import RunningSequences
from nemo_aligner.generation.scheduler import MAX_PROMPTS_PER_PREFILL, Action, Changes, Prefill, Scheduler
from nemo_aligner.generation.sequence import Decoding, Sequence, SharedPrompt
from nemo_aligner.generation.state_cache import StateCache
from nemo_aligner.layers.dispatch import has_kernels
from nemo_aligner.layers.forward import forward, vocabulary_logits
from nemo_aligner.layers.heads import cos_and_sin
from nemo_aligner.layers.per_layer_inputs import stream_width
from nemo_aligner.layers.recurrence import StateSpec
from nemo_aligner.layers.sublayer import KVSpec
from nemo_aligner.layers.weights import Weights, find_weights_of_chunks

# Cache capacity is rounded up to a multiple of this many positions, so that batches of similar length share one cache.
CAPACITY_STEP = 64
_LONG_PREFILL = 4096  # tokens, which can take minutes on a CPU


@dataclass(frozen=True)
class Demand:
    """What a micro-batch needs room for.

    Attributes:
        num_rows, num_prompts: at most so many run, and have sequences that wait.
        longest_prompt: in tokens, with earlier turns.
        may_grow: whether prompts may get more sequences later.
        num_prefixes: that prompts share, or that they may turn out to share.
        longest_own: tokens of a prompt after its prefix; None if that is not known.
        mean_shared, mean_own: of the prompts' tokens, those in their prefixes and the others.
    """

    num_rows: int
    num_prompts: int
    longest_prompt: int
    may_grow: bool
    num_prefixes: int = 0
    longest_own: int | None = None
    mean_shared: int = 0
    mean_own: int = 0

    def split(self, num_places: int, num_slots: int, num_stored: int, max_length: int) -> tuple[int, int]:
        """Divide `num_places` cache entries (pages or states) between running sequences and stored prompts.

        Returns the two counts, which are at most `num_slots` and `num_stored`.

        With s entries for sequences and p for prompts, each prompt costs 1 / p prefills and n / s decode steps, where n
        is the expected number of its response tokens. The cost is lowest when s / p = sqrt(n). For example, prompts get
        10 of 50 entries for n = 16, and 2 for n = 576. One entry is added if there are shared prefixes. If `may_grow`
        is set, prompts get half of the entries, because only a cached prompt can get more sequences. Prompts also get
        any entries that the sequences do not need.
        """
        num_tokens = 1 if self.may_grow else self.num_rows / self.num_prompts * max_length / 2
        for_prompts = max(1, round(num_places / (1 + math.sqrt(num_tokens)))) + bool(self.num_prefixes)
        num_spare = num_places - num_slots
        # If all sequences fit, more prefills may take less time than a second round of decode steps.
        if not self.may_grow and (num_spare - bool(self.num_prefixes)) * max_length / 2 > self.num_prompts:
            for_prompts = num_spare
        num_stored = min(num_stored, max(1, num_spare, min(for_prompts, num_places // 2)))
        return max(1, min(num_slots, num_places - num_stored)), num_stored


@dataclass
class Turn:
    """What a stage runs in a micro-batch's turn, in order, and the sequences that finished before it.

    Attributes:
        num_rows: the batch size of the decode steps after the actions, on a GPU with padding; 0 for no decode step.
        changes, num_before: what has happened to the slots, of which so many were in use.
    """

    finished: list[Sequence] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)
    num_rows: int = 0
    changes: Changes = field(default_factory=Changes)
    num_before: int = 0

    @property
    def is_idle(self) -> bool:
        return not (self.actions or self.num_rows)

    def sizes_of_messages(self) -> list[int]:
        """Number of tokens in each tensor of hidden states sent to the next stage."""
        prefills = [action.num_tokens for action in self.actions if isinstance(action, Prefill)]
        return prefills + [self.num_rows] * (self.num_rows > 0)


class MicroBatch:
    """Runs sequences through a stage's part of the model, turn by turn; call `begin` first.

    Args:
        chunks: the stage's `GPTModel`, or several with virtual stages.
        max_rows: maximum number of running sequences; lowered if memory is short. None chooses it from the memory.
        num_micro_batches: as many as there are stages. A single one has the whole model, so it samples and advances in
            one step.
        backoff: reduces the running sequences, the KV cache and the prefills.
    """

    def __init__(self, chunks: list[torch.nn.Module], max_rows: int | None, num_micro_batches: int, backoff: Backoff):
        self._backoff = backoff
        self._chunks, self._max_rows, self._num_micro_batches = chunks, max_rows, num_micro_batches
        self._is_alone = num_micro_batches == 1
        parameter = next(chunks[0].parameters())
        # Triton's interpreter runs the kernels on a CPU, which has no graphs.
        self._device, self._has_graphs = parameter.device, parameter.is_cuda and has_kernels(parameter)
        self._weight_bytes = sum(each.nbytes for chunk in chunks for each in chunk.parameters())
        pacing = pacing_for(has_kernels(parameter), self._weight_bytes)
        self.pacing = pacing if self._is_alone else replace(pacing, steps_per_turn=1)  # a step takes all stages
        self.turn = Turn()
        self.has_events = False  # since the last turn, which may have made sequences unnecessary
        self._chosen_rows: dict[int, int] = {}  # by capacity; the same in every phase, so that graphs stay valid
        # a first run compiles kernels, and tells those of experts where their parameters are
        self._warm_sizes: dict[tuple[int, Decoding], set[tuple[int, int]]] = {}
        self._warm_parameters: tuple = ()
        self._is_smallest, self._warned_slots = False, math.inf
        self._page_size = self.pacing.page_size  # of the last cache
        self.release_all()

    def release_all(self) -> None:
        """As `release`, and free the CUDA graphs and their buffers, too."""
        # Allocated by `begin`, and kept for the CUDA graphs that read them. None until then.
        self._rope_T2A: Any = None
        self._batch: Any = None
        self._table_RN: Any = None
        # between stages: hidden states in and out, and the tokens that the last stage samples
        self._hidden_RH: Any = None
        self._sampled_R: Any = None
        self._graphs: Any = None
        self._last_made: tuple[tuple | None, int] = (None, 0)  # the request, and the number of pages that fit
        self.release()

    def release(self) -> None:
        """Free the memory of the KV caches.

        The CUDA graphs are kept, with the logits and other buffers of a step: they are valid again if the caches get
        the same memory again, as they do from one training step to the next while prompt lengths are similar.
        """
        self._weights: list[Weights] = []  # gathered experts are copies
        self.reordered = ReorderedWeights(self._weights)
        self._cache: Any = None  # a `KVCache`
        self._reuse: PrefillReuse | None = None  # until a phase's first decode step
        self._is_limited = False  # by memory

    @property
    def running(self) -> RunningSequences:
        return self._scheduler.running

    @property
    def tokens_per_turn(self) -> int:
        return len(self.running) * self.pacing.steps_per_turn

    # Memory

    def begin(self, demand: Demand, decoding: Decoding, share: float) -> None:
        """Allocate the KV cache and the state that goes with the running sequences.

        Args:
            share: fraction of the free memory that this micro-batch may use.
        """
        self._weights, self._decoding = find_weights_of_chunks(self._chunks), decoding
        self.reordered = ReorderedWeights(self._weights)
        self._snapshots: deque[Snapshot] = deque()
        may_grow, reduced = demand.may_grow, self._backoff.reduced
        page_size = page_size_for(self.pacing, demand.mean_shared, demand.mean_own + decoding.max_length // 2)
        longest_own = (page_size and demand.longest_own) or demand.longest_prompt  # only pages are shared
        num_slots = reduced(min(demand.num_rows, self._max_rows or self._rows_for_memory(longest_own, share)))
        # prompts stay while their sequences are in flight
        num_stored = min(demand.num_prompts, reduced(MAX_PROMPTS_PER_PREFILL) + num_slots * may_grow)
        self._is_smallest = num_slots == reduced(MAX_PROMPTS_PER_PREFILL) == 1
        num_prefixes = min(demand.num_prefixes, MOST_PREFIXES, num_stored)
        num_stored += num_prefixes
        num_wanted = num_slots
        cache = self._make_cache(num_slots, num_stored, demand, longest_own, page_size, share)
        size = (len(cache.table_RN), cache.capacity)
        self._reuse = self._reuse_of(cache)
        state_slots = None if cache.states is None else cache.states.prompt_slots
        if state_slots is not None:
            num_slots, num_stored = min(num_slots, len(cache.table_RN)), min(num_stored, len(state_slots))
        num_slots, num_stored = demand.split(cache.num_pages, num_slots, num_stored, decoding.max_length)
        num_prefixes = min(num_prefixes, num_stored // 2)
        if cache.table_RN.size(1) == 1 and 10 * num_slots < 9 * num_wanted and not self._backoff.num_halvings:
            self._warn_of_small_cache(num_slots, num_wanted)
        self._scheduler = Scheduler(
            num_slots=num_slots,
            num_pages=cache.num_pages,
            page_size=cache.page_size,
            pages_per_row=cache.table_RN.size(1),
            decoding=decoding,
            max_stored=num_stored - num_prefixes,
            max_prefixes=num_prefixes,
            num_micro_batches=self._num_micro_batches,
            prefill_step=self.pacing.prefill_step,
            window=self._weights[0].window,
            state_slots=state_slots,
            prefill_halvings=self._backoff.num_halvings,
        )
        if self._batch is None or not self._batch.matches(*size, decoding):
            self._batch = DeviceBatch(*size, decoding, self._device)
            if (rotary := self._weights[0].rotary) is not None:
                self._rope_T2A = cos_and_sin(rotary(cache.capacity).flatten(1).chunk(2, dim=1)[0].to(self._device))
        self._batch.clear_(slice(None))
        cache.table_RN.fill_(cache.num_pages)
        if not self._is_alone and (self._hidden_RH is None or len(self._hidden_RH) != size[0]):
            width = stream_width(self._chunks[0].config)
            self._hidden_RH = torch.empty(size[0], width, dtype=self._weights[0].dtype, device=self._device)
            self._sampled_R = torch.empty(size[0], dtype=torch.int64, device=self._device)
        between_stages = None if self._hidden_RH is None else self._hidden_RH.data_ptr()
        parameters = tuple(weights.pointers() for weights in self._weights)
        reads = (parameters, cache.pointers, size, between_stages, self._batch)  # and the angles
        # the ranks of a replica capture their collectives together, or none does
        if not min_over_ranks(int(parameters == self._warm_parameters)):
            self._warm_sizes, self._warm_parameters = {}, parameters
        if not min_over_ranks(int(self._graphs is not None and self._graphs.are_valid_for(reads))):
            self._graphs = StepGraphs(self._step, reads, self._warm_sizes.setdefault((cache.capacity, decoding), set()))

    def _reuse_of(self, cache: KVCache) -> PrefillReuse | None:
        """Return None on a GPU, whose memory plan has no room for kept prefills, and if ranks would have to agree."""
        is_whole_model = len(self._weights) == parallel_state.get_tensor_model_parallel_world_size() == 1
        if not (self._device.type == "cpu" and self._is_alone and is_whole_model and cache.states is None):
            return None
        return PrefillReuse.of(self._weights[0], (cache.num_pages, cache.page_size, cache.capacity), self._spare_bytes)

    def _warn_of_small_cache(self, num_slots: int, num_wanted: int) -> None:
        """Warn once, and again only if the cache has become much smaller, as free memory varies between phases."""
        if 4 * num_slots < 3 * self._warned_slots:
            self._warned_slots = num_slots
            log.warning(
                f"rollouts: the KV cache has memory for {num_slots} of {num_wanted} concurrent sequences besides the "
                f"prompts, so sampling takes up to about {-(-num_wanted // num_slots)} times as many decode steps; "
                f"lower {named('model.rs.length_params.max_length')}, shorten the longest prompts or tool results, or "
                "end other programs that use the memory"
            )

    def can_halve(self) -> bool:
        """Whether the last `begin` would have needed less memory after another halving."""
        return not self._is_smallest

    def preempt_all(self, waiting: deque[SharedPrompt]) -> None:
        """Let all sequences wait, with the tokens that the host has seen. `begin` has to follow."""
        self._scheduler.preempt_all(waiting)

    def break_even_batch(self, prompt_length: int) -> int:
        """See `pacing.break_even_batch`; call it after `begin`. Collective over the replica."""
        typical = self._sequence_bytes(prompt_length + self._decoding.max_length // 2)
        return min_over_ranks(break_even_batch(self._weight_bytes, typical))

    def _spare_bytes(self) -> int:
        """This rank's share of the free memory, once the KV cache is full; a CPU allocates its pages as they fill."""
        return usable_memory(self._device) // world_size() - self._cache.num_bytes

    def _rows_for_memory(self, longest: int, share: float) -> int:
        length = round_up(longest, self.pacing.prefill_step) + self._decoding.max_length
        if length not in self._chosen_rows:
            memory = int(usable_memory(self._device) * share) + (0 if self._cache is None else self._cache.num_bytes)
            number = concurrent_sequences(
                memory * self._num_micro_batches, self._sequence_bytes(length), self._decoding.num_tokens
            )
            self._chosen_rows[length] = min_over_ranks(-(-number // self._num_micro_batches))
        return self._chosen_rows[length]

    def _sequence_bytes(self, length: int) -> int:
        """Of a sequence's KV cache and recurrent state on this rank."""
        weights = self._weights[0]
        state_bytes = 0 if weights.state is None else self._num_recurrent * weights.state.num_bytes(weights.dtype)
        return length * bytes_per_position(self._num_kv_layers, weights.dtype) + state_bytes

    @property
    def _num_kv_layers(self) -> Counter[Any]:
        """By their `KVSpec`."""
        return Counter(layer.cache for each in self._weights for layer in each.with_cache(KVSpec))

    @property
    def _num_recurrent(self) -> int:
        return sum(len(each.with_cache(StateSpec)) for each in self._weights)

    def _make_cache(
        self, num_slots: int, num_stored: int, demand: Demand, longest_own: int, page_size: int | None, share: float
    ) -> KVCache:
        """For running sequences and stored prompts; as before if that fits. `page_size` is as in `Pacing`."""
        # each change of the capacity or the number of pages captures all CUDA graphs again
        longest, longest_own = (round_up(x, self.pacing.prefill_step) for x in (demand.longest_prompt, longest_own))
        decoding, capacity = self._decoding, round_up(longest + self._decoding.max_length, CAPACITY_STEP)
        is_same_kind = page_size == self._page_size
        self._page_size, page_size = page_size, page_size or capacity
        pages_per_row, pages_per_prompt = capacity // page_size, -(-longest // page_size)
        own_per_row, own_per_prompt = (1 - (-x // page_size) for x in (longest_own + decoding.max_length, longest_own))

        def pages_for(slots: int, stored: int) -> int:
            with_prefixes = slots * own_per_row + stored * own_per_prompt + demand.num_prefixes * pages_per_prompt
            without = slots * pages_per_row + stored * pages_per_prompt
            return min(with_prefixes, without) if longest_own < longest else without

        wanted = pages_for(num_slots, num_stored)
        if is_same_kind and self._fits(num_slots, num_stored, wanted, page_size, capacity):
            return self._cache
        self._cache = None
        request, (last_request, last_num_pages) = (num_slots, capacity, decoding), self._last_made
        is_again = request == last_request
        if not is_again:
            self._graphs = None  # they can no longer become valid, and their memory may be needed
        weights, num_layers, num_recurrent = self._weights[0], self._num_kv_layers, self._num_recurrent
        bytes_per_page = max(1, page_size * bytes_per_position(num_layers, weights.dtype))
        memory = int(usable_memory(self._device) * share)
        if weights.state is not None:
            bytes_per_state = max(1, num_recurrent * weights.state.num_bytes(weights.dtype))
            for_pages = (wanted + 1) * bytes_per_page
            # A sequence that is a single page needs all of it. Smaller pages are taken only as tokens are sampled.
            state_bytes = (num_slots + num_stored) * bytes_per_state
            least = memory * state_bytes // (state_bytes + for_pages) if pages_per_row == 1 else memory // 2
            for_states = max(least, memory - for_pages)
            num_states = min_over_ranks(for_states // bytes_per_state)
            if 16 < num_states < num_slots + num_stored:  # free memory varies a little, and other sizes need new graphs
                num_states -= num_states % 8
            num_slots, num_stored = demand.split(num_states, num_slots, num_stored, decoding.max_length)
            wanted = pages_for(num_slots, num_stored)
            memory -= (num_slots + num_stored) * bytes_per_state
        fitting = min_over_ranks(memory // bytes_per_page) - 1  # and one for padding
        num_pages = min(wanted, self._backoff.reduced(fitting))
        if is_again and num_pages < wanted and last_num_pages <= num_pages <= last_num_pages * 9 // 8:
            num_pages = last_num_pages  # the graphs were captured for a cache of that size
        num_pages = max(num_pages, pages_per_row + 1)  # a sequence, and the last page of its prompt

        if self._table_RN is None or self._table_RN.shape != (num_slots, pages_per_row):
            self._table_RN = torch.empty(num_slots, pages_per_row, dtype=torch.int32, device=self._device)

        def cache() -> KVCache:
            states = None
            if weights.state is not None:
                states = StateCache(weights.state, num_recurrent, num_slots, num_stored, weights.dtype, self._device)
            paging = {"num_pages": num_pages, "page_size": page_size, "table_RN": self._table_RN}
            return KVCache(num_layers=num_layers, **paging, dtype=weights.dtype, states=states)

        while (made := _unless_out_of_memory(cache)) is None:
            if num_pages == pages_per_row + 1:
                raise out_of_memory_error(
                    f"rollouts: no memory for keys and values of a single row of {capacity} tokens and its prompt, "
                    f"{(num_pages + 1) * bytes_per_page / 2**20:.0f} MiB; lower "
                    f"{named('model.rs.length_params.max_length')} or raise {named('model.tensor_model_parallel_size')}"
                )
            num_pages = max(num_pages // 2, pages_per_row + 1)
        vacate_reserved(self._device)
        self._cache, self._last_made, self._is_limited = made, (request, num_pages), num_pages < wanted
        log.info(
            f"rollouts: {made.num_bytes / 2**20:,.0f} MiB for keys and values of {num_pages * page_size:,} tokens, of "
            f"at most {num_slots} rows with up to {capacity:,} tokens each"
        )
        if made.states is not None:
            log.info(f"rollouts: {made.states.num_bytes / 2**20:,.0f} MiB for the states of recurrent layers")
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
        return self._scheduler.is_at_most_half_full

    def plan(self, waiting: deque[SharedPrompt], end_strings: EndStrings) -> None:
        """Process the snapshots that are due, let sequences leave and join, and set the next `turn`.

        Raises:
            InvalidLogitsError: when the logits of a running sequence are NaN or infinite; the turn is then idle.
        """
        self.turn, turn, scheduler = Turn(), Turn(), self._scheduler
        turn.num_before = len(self.running)
        if self.has_events:
            turn.finished += scheduler.remove_unneeded(self._num_steps_ahead())
            self.has_events = False
        while self._snapshots and (len(self._snapshots) > self.pacing.turns_ahead or not self._are_needed()):
            turn.finished += self._process_snapshot(end_strings)
        while not scheduler.make_room(self._num_steps_ahead()):
            if self._snapshots:  # sequences may have finished
                turn.finished += self._process_snapshot(end_strings)
            else:
                scheduler.preempt(waiting)
        scheduler.admit(waiting, self.pacing.steps_per_turn)
        turn.actions, turn.changes = scheduler.take_changes()
        if self._are_needed():
            padded = min(graph_size(len(self.running), self._decoding.max_length), len(self._cache.table_RN))
            turn.num_rows = padded if self.pacing.pads_batches else len(self.running)
        self.turn = turn

    def _apply(self, changes: Changes, num_before: int) -> None:
        """Bring the device's slots in line with the scheduler's."""
        running, num_running = list(self.running), len(self.running)
        if changes.moved:
            self._batch.move_(changes.moved)
        if num_running < num_before:
            self._batch.clear_(slice(num_running, num_before))
        if changes.admitted:
            self._batch.put_(changes.admitted, [running[slot] for slot in changes.admitted])
        pages = {slot: running[slot].pages for slot in changes.pages if slot < num_running}
        pages |= {slot: [] for slot in range(num_running, num_before)}
        if pages:
            self._cache.assign_(pages)

    def give_up(self) -> None:
        """Drop all sequences, finished or not."""
        self._batch.clear_(slice(None))
        self._scheduler.drop_all()
        self._snapshots.clear()

    def _num_steps_ahead(self) -> int:
        """Tokens by which the device is ahead of what the host has seen once the next turn has run."""
        return self.pacing.steps_per_turn * (len(self._snapshots) + 1)

    def _are_needed(self) -> bool:
        """Whether any sequence may need another decode step."""
        return self.running.may_go_on_after(self.pacing.steps_per_turn * len(self._snapshots))

    def _process_snapshot(self, end_strings: EndStrings) -> list[Sequence]:
        """Read the oldest snapshot; returns the sequences that have finished, which leave."""
        snapshot = self._snapshots.popleft()
        finished = self.running.update(snapshot.roster, *snapshot.read(), end_strings)
        self._scheduler.remove(finished, self._num_steps_ahead())
        return finished

    # Running a turn, on the device

    def run(self, chunk: int, received: list[torch.Tensor]) -> list[torch.Tensor]:
        """Queue a chunk's part of the turn; takes hidden states from the previous stage, returns those for the next.

        Each chunk fills its own layers of the pages, which a turn may use several times.
        """
        turn, weights, inputs, outputs = self.turn, self._weights[chunk], deque(received), []
        if chunk == 0:
            self._apply(turn.changes, turn.num_before)
        for action in _with_progress(turn.actions) if self._device.type == "cpu" else turn.actions:
            kept = self._reuse.follow(action) if self._reuse else None
            if isinstance(action, Prefill):
                self.reordered.prepare(action.num_tokens, self._spare_bytes)
                hidden_MH = inputs.popleft() if inputs else None
                if kept is None:
                    outputs.append(self._prefill(action, self.reordered.chunks[chunk], hidden_MH))
                else:
                    self._cache.write_(kept)
                continue
            if action.pages:
                self._cache.copy_pages_(action.pages, action.length, weights.cache_layers(KVSpec))
            for layers in weights.cache_layers(StateSpec).values() if action.states else ():
                self._cache.states.copy_(action.states, layers)
        if turn.num_rows:
            self._reuse = None
            if inputs:
                self._hidden_RH[: turn.num_rows] = inputs.popleft()
            self.reordered.prepare(turn.num_rows, self._spare_bytes)
            step = self._graphs.run if self._has_graphs else self._step
            for _ in range(self.pacing.steps_per_turn):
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
        """Advance the sequences by the tokens sampled in a turn."""
        advance_(self.sampled, self._batch)
        self._take_snapshot()

    def _take_snapshot(self) -> None:
        self._snapshots.append(Snapshot(self._batch, self.running.roster(), self.pacing.steps_per_turn))

    def _prefill(self, prefill: Prefill, weights: Weights, hidden_MH: torch.Tensor | None) -> torch.Tensor:
        attention = PrefillAttention(weights, self._rope_T2A, self._cache, prefill)
        # numpy converts a list far faster than torch
        tokens = [token for tokens in prefill.tokens for token in tokens] + [0] * prefill.num_padding
        tokens_M = to_device_async(torch.from_numpy(np.array(tokens)), self._device)
        hidden_MH = forward(weights.for_prefill(), tokens_M, attention.position_M, attention, hidden_MH)
        if self._reuse:
            self._reuse.keep(self._cache.read(attention.page_M, attention.position_M))
        return hidden_MH

    def _step(self, num_rows: int, chunk: int) -> None:
        """One decode step for the first `num_rows` sequences; all its inputs are on the device."""
        weights = self.reordered.chunks[chunk]
        tokens_B, positions_B = self._batch.newest_tokens(num_rows)
        is_done_B = self._batch.is_done_R[:num_rows]
        attention = DecodeAttention(
            weights, self._rope_T2A, self._cache, positions_B, is_done_B, self._decoding.max_length
        )
        hidden_BH = None if self._is_alone else self._hidden_RH[:num_rows]
        hidden_BH = forward(weights, tokens_B, positions_B, attention, hidden_BH)
        if weights.output is None:
            self._hidden_RH[:num_rows] = hidden_BH
            return
        sampled_B = self._batch.sample(self._logits(hidden_BH))
        if self._is_alone:
            advance_(sampled_B, self._batch)
        else:
            self._sampled_R[:num_rows] = sampled_B

    def _logits(self, hidden_BH: torch.Tensor) -> torch.Tensor:
        """Next-token logits of the first sequences, [B, V]."""
        return vocabulary_logits(self.reordered.chunks[-1], hidden_BH)


def _with_progress(actions: list[Action]) -> Iterator[Action]:
    """Yield a turn's actions. If they prefill many tokens, the progress line counts these.

    It estimates no time, because the first action is often a short shared prefix, which is far slower per token.
    """
    sizes = [action.num_tokens if isinstance(action, Prefill) else 0 for action in actions]
    progress, total = Progress(), sum(sizes)
    with progress.shown() if total > _LONG_PREFILL else contextlib.nullcontext():
        for action, size in zip(actions, sizes, strict=True):
            progress.text = f"prefilling the prompts: {progress.done:,} of {total:,} tokens"
            yield action
            progress.advance(size)


def _unless_out_of_memory(make: Callable[[], KVCache]) -> KVCache | None:
    """The result of `make`, or None on all ranks of the replica if one of them runs out of memory."""
    made = None
    with contextlib.suppress(torch.OutOfMemoryError):
        made = make()
    return made if min_over_ranks(int(made is not None)) else None
