"""What the engine decodes: sequences, the prompts that they share, and the decoding options.

Legend: L maximum number of generated tokens.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

import torch

from nemo_aligner.generation.need import Need
from nemo_aligner.generation.sampling import SamplingParams


@dataclass(frozen=True)
class Decoding:
    """Decoding options. A sequence's tokens depend on these, its prompt, its random numbers and the weights alone.

    Attributes:
        max_length, min_length: maximum number of tokens a sequence generates, and the number before it may end.
        end_ids: tokens that end a sequence by themselves.
        num_tokens: the tokenizer's vocabulary size, which may differ from the number of the model's logits. Ids beyond
            it are never sampled.
        num_logits: logits of the model's own vocabulary, after which there may be padding; None for all.
        suppressed_ids, suppressed_first_ids: tokens that are never sampled, and not as a sequence's first token.
    """

    sampling: SamplingParams
    max_length: int
    min_length: int
    end_ids: tuple[int, ...]
    num_tokens: int
    num_logits: int | None = None
    suppressed_ids: tuple[int, ...] = ()
    suppressed_first_ids: tuple[int, ...] = ()


@dataclass(frozen=True, eq=False)
class Prefix:
    """Tokens that several prompts begin with. Each of these prompts has at least one more token."""

    tokens: list[int]


@dataclass(eq=False)
class Sequence:
    """One rollout, or one turn of an episode.

    Attributes:
        uniform_L: its random numbers, float64.
        index: the index of its prompt among the prompts that are sampled together.
        number: its number among the prompt's sequences, by which `need` decides whether it is needed.
        generated, logprob: its tokens, and their log-probability under the model at temperature 1 (NaN if unknown).
            While it runs, they may lag behind `RunningSequences`.
        last_logprob: the part of `logprob` that is its last token's.
        is_end: it ended with an end token or a stop string.
        slot, pages: its place in the batch and in the KV cache, while it runs. A page is None once it is outside the
            attention window.
        continuation: the prompt of its next turn, for which its pages stay in the cache; see `Engine.resume`.
        max_length: the number of tokens that it may generate, if that is below `Decoding.max_length`.
        prefix: the shared prefix of its prompt, for when it is preempted or continued.
    """

    prompt: list[int]
    uniform_L: torch.Tensor
    index: int = 0
    number: int = 0
    need: Need | None = None
    generated: list[int] = field(default_factory=list)
    logprob: float = 0.0
    last_logprob: float = 0.0
    is_end: bool = False
    is_finished: bool = False
    slot: int = -1
    pages: list[int | None] = field(default_factory=list)
    continuation: "SharedPrompt | None" = None
    max_length: int | None = None
    prefix: Prefix | None = None

    @property
    def tokens(self) -> list[int]:
        return self.prompt + self.generated

    @property
    def is_needed(self) -> bool:
        return self.need is None or self.need.includes(self.number)


@dataclass(eq=False)
class SharedPrompt:
    """A prompt and the sequences that wait to start from it. Its first `num_stored` tokens are cached in `pages`.

    Attributes:
        need: decides on more sequences, which it adds to `sequences`; None if there will be no more.
        state_slot: the slot of the recurrent state after the stored tokens, if the model has one.
        prefix: what it has in common with other prompts.
    """

    tokens: list[int]
    sequences: deque[Any]
    need: Need | None = None
    pages: list[int] = field(default_factory=list)
    num_stored: int = 0
    state_slot: int = -1
    prefix: Prefix | None = None

    @property
    def is_stored(self) -> bool:
        """Whether the KV cache has all of the prompt's tokens except the last, which the sequences decode first."""
        return self.num_stored == len(self.tokens) - 1

    @property
    def has_sequences(self) -> bool:
        while self.sequences and not self.sequences[0].is_needed:  # a preempted one may no longer be
            self.sequences.popleft()
        return bool(self.sequences)

    @property
    def may_grow(self) -> bool:
        """Whether adaptive sampling may still add sequences for this prompt."""
        return self.need is not None and self.need.may_grow

    @property
    def max_sequences(self) -> int:
        return self.need.max_rollouts if self.need is not None and self.may_grow else len(self.sequences)

    @property
    def is_open(self) -> bool:
        """Whether the prompt has waiting sequences, or may still get some."""
        return self.has_sequences or self.may_grow

    @property
    def num_undecided(self) -> int:
        """The number of the prompt's unscored sequences, whose rewards may make its next sequence unnecessary."""
        return 0 if self.need is None else self.need.num_undecided


def continuation() -> SharedPrompt:
    """Return an empty prompt as the placeholder for a sequence's next turn, whose tokens are not known yet."""
    need = Need(1, 1)
    return SharedPrompt([], need.rows, need)


def any_waiting(prompts: Iterable[SharedPrompt]) -> bool:
    return any(prompt.has_sequences for prompt in prompts)


def shared_prompts(sequences: Iterable[Sequence]) -> deque[SharedPrompt]:
    """Group consecutive sequences with the same prompt tokens, and return a `SharedPrompt` for each group."""
    return deque(SharedPrompt(prompt, deque(same)) for prompt, same in groupby(sequences, lambda each: each.prompt))
