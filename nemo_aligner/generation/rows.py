"""Rows in flight: their state on the host, and the device state that lets them be decoded without the host.

Legend: R KV cache slots, B rows decoded in a step, T positions per row, L maximum number of generated tokens, K decode
steps between two snapshots.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

import numpy as np
import torch

from nemo_aligner.generation.invalid_logits import INVALID_TOKEN
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.sampling import SamplingParams, sample, with_sampling_kernel
from nemo_aligner.tensors import to_device_async


@dataclass(frozen=True)
class Decoding:
    """Decoding options. What a row generates depends on these, its prompt, its random numbers and the weights alone.

    Attributes:
        max_length, min_length: maximum number of tokens a row generates, and the number before it may end.
        end_ids: tokens that end a row by themselves.
        num_tokens: of the tokenizer, which may have fewer or more than the model has logits; others are never sampled.
        num_logits: logits of the model's own vocabulary, behind which there may be padding; None for all.
    """

    sampling: SamplingParams
    max_length: int
    min_length: int
    end_ids: tuple[int, ...]
    num_tokens: int
    num_logits: int | None = None


@dataclass(eq=False)
class Row:
    """One rollout on the host: its prompt, its random numbers float64 [L], and the tokens known so far.

    `logprob` is the log-probability of these under the model, whatever the sampling parameters; NaN if it is not known.

    `index` is that of its prompt among those sampled together, `number` that among the prompt's rows, which `need`
    decides on. The `Schedule` keeps the other attributes: its slot and the pages of its keys and values (None: no
    longer needed) while it is in flight, and its place among the rows that have joined.

    `max_length`: tokens that it may generate, if these are fewer than those of `Decoding`.

    `sequel`: what follows behind an answer to the row once it has ended, see `Engine.go_on`; its pages stay in the
    cache until then. None if nothing does.
    """

    prompt: list[int]
    uniform_L: torch.Tensor
    index: int = 0
    number: int = 0
    need: Need | None = None
    generated: list[int] = field(default_factory=list)
    logprob: float = 0.0
    is_end: bool = False
    is_finished: bool = False
    slot: int | None = None
    pages: list[int | None] = field(default_factory=list)
    order: int = 0
    sequel: "SharedPrompt | None" = None
    max_length: int | None = None

    @property
    def tokens(self) -> list[int]:
        return self.prompt + self.generated

    @property
    def is_needed(self) -> bool:
        return self.need is None or self.need.includes(self.number)

    def extend(
        self, tokens: list[int], logprobs: Iterable[float], decoding: Decoding, completes_end_string: Callable
    ) -> None:
        """Append generated tokens with their log-probabilities, up to the end of the row."""
        for token, logprob in zip(tokens, logprobs, strict=False):
            self.generated.append(token)
            self.logprob += logprob
            may_end = len(self.generated) > decoding.min_length
            self.is_end = may_end and (token in decoding.end_ids or completes_end_string(self.prompt, self.generated))
            self.is_finished = self.is_end or len(self.generated) == (self.max_length or decoding.max_length)
            if self.is_finished:
                return


@dataclass(eq=False)
class SharedPrompt:
    """Waiting rows with the same tokens. These are in the cache, in `pages`, up to `num_stored`.

    `need`: decides on more rows, which it adds to `rows`; None if there will be no more.
    `state_slot`: of the recurrent state after the stored tokens, if the model has one.
    """

    tokens: list[int]
    rows: deque[Row]
    need: Need | None = None
    pages: list[int] = field(default_factory=list)
    num_stored: int = 0
    state_slot: int | None = None

    @property
    def is_stored(self) -> bool:
        """But for the last token, which the rows decode first."""
        return self.num_stored == len(self.tokens) - 1

    @property
    def has_rows(self) -> bool:
        while self.rows and not self.rows[0].is_needed:  # a postponed row may no longer be
            self.rows.popleft()
        return bool(self.rows)

    @property
    def may_grow(self) -> bool:
        """Whether it may still get rows."""
        return self.need is not None and self.need.may_grow

    @property
    def max_rows(self) -> int:
        return self.need.max_rollouts if self.may_grow else len(self.rows)

    @property
    def is_open(self) -> bool:
        """Whether it has rows that wait, or may still get some."""
        return self.has_rows or self.may_grow

    @property
    def num_undecided(self) -> int:
        """Rows before the next one that may make it superfluous."""
        return 0 if self.need is None else self.need.num_undecided


class DeviceRows:
    """The state of R rows on the device. `advance_` does not synchronize with the host.

    A row's position is that of its newest token, the model's next input. Rows that are done do not advance, nor do
    invalid ones, which have no next token.
    """

    def __init__(self, num_rows: int, capacity: int, decoding: Decoding, device: torch.device):
        self.decoding = decoding
        self.tokens_RT = torch.zeros(num_rows, capacity, dtype=torch.int64, device=device)
        self.position_R = torch.zeros(num_rows, dtype=torch.int64, device=device)
        self.prompt_length_R = torch.ones_like(self.position_R)
        self.is_done_R = torch.ones_like(self.position_R, dtype=torch.bool)
        self.is_invalid_R = torch.zeros_like(self.is_done_R)
        self.uniform_RL = torch.zeros(num_rows, decoding.max_length, dtype=torch.float64, device=device)
        # of the generated tokens; what is drawn for a row that has them all goes behind them. Only the last pipeline
        # stage knows them.
        self.logprob_RL = torch.full((num_rows, decoding.max_length + 1), torch.nan, device=device)
        self.is_end_V = end_mask(decoding, device)
        self.copies = torch.cuda.Stream() if device.type == "cuda" else None  # device to host

    def matches(self, num_rows: int, capacity: int, decoding: Decoding) -> bool:
        return self.decoding == decoding and self.tokens_RT.shape == (num_rows, capacity)

    def put_(self, slots: list[int], rows: list[Row]) -> None:
        """Start `rows` in `slots`: the last token of each, usually of its prompt, is the model's next input."""
        device = self.position_R.device
        lengths = [len(row.tokens) for row in rows]
        tokens_BP = np.zeros((len(rows), max(lengths)), np.int64)  # numpy converts lists far faster than torch
        for tokens, row, length in zip(tokens_BP, rows, lengths, strict=True):
            tokens[:length] = row.tokens
        known = torch.tensor([slots, lengths, [len(row.prompt) for row in rows]])
        index_B, lengths_B, prompt_lengths_B = to_device_async(known, device)
        self.tokens_RT[index_B, : max(lengths)] = to_device_async(torch.from_numpy(tokens_BP), device)
        self.uniform_RL[index_B] = to_device_async(torch.stack([row.uniform_L for row in rows]), device)
        self.position_R[index_B] = lengths_B - 1
        self.prompt_length_R[index_B] = prompt_lengths_B
        self.is_done_R[index_B] = False
        self.is_invalid_R[index_B] = False

    def move_(self, slot: int, source: int) -> None:
        for state in (
            self.tokens_RT, self.position_R, self.prompt_length_R, self.is_done_R, self.is_invalid_R, self.uniform_RL,
            self.logprob_RL,
        ):  # fmt: skip
            state[slot] = state[source]

    def clear_(self, slots: slice) -> None:
        """Make `slots` idle: done, at position 0, and with the same token, so that few experts are read for them."""
        self.tokens_RT[slots, 0] = 0
        self.position_R[slots] = 0
        self.prompt_length_R[slots] = 1
        self.is_done_R[slots] = True

    def newest_tokens(self, num_rows: int) -> tuple[torch.Tensor, torch.Tensor]:
        """The model's next input: newest tokens and positions of the first `num_rows` rows, int64 [B] each."""
        position_B = self.position_R[:num_rows]
        return self.tokens_RT[:num_rows].gather(1, position_B[:, None]).squeeze(1), position_B

    def sample(self, logits_BV: torch.Tensor) -> torch.Tensor:
        """The next token of each row, int64 [B], or INVALID_TOKEN; its log-probability is noted."""
        logits_BV = logits_BV[:, : self.decoding.num_logits]
        sampled_B = draw_next(logits_BV, self)
        note_logprobs_(logits_BV, sampled_B, self)
        return sampled_B

    def num_generated(self, num_rows: int) -> torch.Tensor:
        return self.position_R[:num_rows] + 1 - self.prompt_length_R[:num_rows]


@with_sampling_kernel
def draw_next(logits_BV: torch.Tensor, rows: DeviceRows) -> torch.Tensor:
    """`draw` for the first B rows."""
    num_rows, previous_BT = len(logits_BV), None
    if rows.decoding.sampling.repetition_penalty != 1.0:
        tokens_BT = rows.tokens_RT[:num_rows]
        is_known_BT = torch.arange(tokens_BT.size(1), device=tokens_BT.device) <= rows.position_R[:num_rows, None]
        previous_BT = torch.where(is_known_BT, tokens_BT, tokens_BT[:, :1])
    uniform_BL = rows.uniform_RL[:num_rows]
    return draw(logits_BV, rows.num_generated(num_rows), previous_BT, uniform_BL, rows.decoding, rows.is_end_V)


@with_sampling_kernel
def note_logprobs_(logits_BV: torch.Tensor, sampled_B: torch.Tensor, rows: DeviceRows) -> None:
    logprob_B1 = logits_BV.gather(1, sampled_B.clamp(min=0)[:, None]) - logits_BV.float().logsumexp(1, keepdim=True)
    rows.logprob_RL.scatter_(1, rows.num_generated(len(sampled_B))[:, None], logprob_B1)


@with_sampling_kernel
def advance_(sampled_B: torch.Tensor, rows: DeviceRows) -> None:
    """Append the sampled tokens to rows that are not done, and update which rows are done or invalid."""
    num_rows, has_token_B = sampled_B.numel(), sampled_B != INVALID_TOKEN
    tokens_BT, position_B, is_done_B = rows.tokens_RT[:num_rows], rows.position_R[:num_rows], rows.is_done_R[:num_rows]
    rows.is_invalid_R[:num_rows] |= ~is_done_B & ~has_token_B
    is_done_B |= ~has_token_B
    position_B += ~is_done_B
    next_B1 = position_B[:, None]
    tokens_BT.scatter_(1, next_B1, torch.where(is_done_B[:, None], tokens_BT.gather(1, next_B1), sampled_B[:, None]))
    is_done_B |= rows.is_end_V[sampled_B.clamp(min=0)] | (rows.num_generated(num_rows) >= rows.decoding.max_length)


@with_sampling_kernel
def progress(position_B: torch.Tensor, rows: DeviceRows, num_steps: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Position, is_invalid and the last `num_steps` tokens of each of the first rows, int64 [B, 2 + K].

    And the log-probabilities of these tokens, float32 [B, K], as far as they were generated.
    """
    num_rows = len(position_B)
    recent_BK = position_B[:, None] - torch.arange(num_steps - 1, -1, -1, device=position_B.device)
    tokens_BK = rows.tokens_RT.gather(1, recent_BK.clamp(min=0))
    logprobs_BK = rows.logprob_RL.gather(1, (recent_BK - rows.prompt_length_R[:num_rows, None]).clamp(min=0))
    return torch.cat((position_B[:, None], rows.is_invalid_R[:num_rows, None], tokens_BK), dim=1), logprobs_BK


def end_mask(decoding: Decoding, device: torch.device) -> torch.Tensor:
    """Whether a token ends a row by itself, for every id that may be sampled or ends one."""
    is_end_V = torch.zeros(max(decoding.num_tokens, *decoding.end_ids) + 1, dtype=torch.bool, device=device)
    is_end_V[torch.tensor(decoding.end_ids, device=device)] = True
    return is_end_V


def draw(
    logits_BV: torch.Tensor,
    num_generated_B: torch.Tensor,
    previous_BT: torch.Tensor | None,
    uniform_BL: torch.Tensor,
    decoding: Decoding,
    is_end_V: torch.Tensor,
) -> torch.Tensor:
    """The next token of each row, int64 [B], or INVALID_TOKEN; `is_end_V` is the `end_mask` of `decoding`."""
    logits_BV = logits_BV[:, : decoding.num_logits].to(torch.float32, copy=True)
    logits_BV[:, decoding.num_tokens :] = -torch.inf
    if decoding.min_length > 0:
        is_short_B1 = (num_generated_B < decoding.min_length)[:, None]
        of_tokens_BV = logits_BV[:, : decoding.num_tokens]
        of_tokens_BV.masked_fill_(is_short_B1 & is_end_V[: of_tokens_BV.size(1)], -torch.inf)
    index_B1 = num_generated_B.clamp(0, decoding.max_length - 1)[:, None]
    return sample(logits_BV, previous_BT, decoding.sampling, uniform_BL.gather(1, index_B1).squeeze(1))


class Snapshot:
    """The progress of the rows in the first slots at one point, being copied to the host.

    On a GPU the copy is queued after the steps so far and read once the next steps are queued, so neither side waits
    for the other. It runs in a stream of its own: it may have to wait for a copy of optimizer state, which the next
    steps need not.
    """

    def __init__(self, device_rows: DeviceRows, rows: list[Row], num_steps: int):
        """`num_steps` is the number of each row's latest tokens to copy."""
        self.rows = list(rows)
        seen = progress(device_rows.position_R[: len(rows)], device_rows, num_steps)
        self._event = None
        if device_rows.copies is None:
            self._on_host = seen
            return
        self._on_host = [torch.empty(each.shape, dtype=each.dtype, pin_memory=True) for each in seen]
        copies = device_rows.copies
        copies.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(copies):
            for on_host, each in zip(self._on_host, seen, strict=True):
                on_host.copy_(each, non_blocking=True)
                each.record_stream(copies)
        self._event = copies.record_event()

    def new_tokens(self) -> Iterator[tuple[Row, list[int], tuple[float, ...], bool]]:
        """Each row that has new tokens or has become invalid.

        With it the tokens, their log-probabilities, and whether the row is invalid after them.
        """
        if self._event is not None:
            self._event.synchronize()
        # By columns: hundreds of lists at once set off garbage collections, and the GPU idles during a full one.
        states, logprobs_of_rows = (zip(*each.T.tolist(), strict=True) for each in self._on_host)
        for row, (position, is_invalid, *recent), logprobs in zip(self.rows, states, logprobs_of_rows, strict=True):
            num_new = position + 1 - len(row.prompt) - len(row.generated)
            if (num_new > 0 or is_invalid) and not row.is_finished:
                first = len(recent) - num_new
                yield row, recent[first:], logprobs[first:], bool(is_invalid)
