"""The state of an episode while it is being sampled."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from nemo_aligner.generation.ends import EndStrings
from nemo_aligner.generation.environments import Opening
from nemo_aligner.generation.need import Need
from nemo_aligner.generation.rows import Row
from nemo_aligner.generation.tool_chat import ToolChat, Turn
from nemo_aligner.rollout import Episode, Prompt, Rollout


@dataclass(frozen=True)
class History:
    """What has happened so far. Immutable, so that an episode can return to an earlier point.

    Attributes:
        tokens: all of them; the first `prompt_length` are the prompt.
        turns: start and end of each assistant turn, counted from the end of the prompt.
        logprob: of the sampled tokens.
    """

    messages: Sequence[dict] = ()
    tokens: Sequence[int] = ()
    prompt_length: int = 0
    turns: Sequence[tuple[int, int]] = ()
    logprob: float = 0.0
    num_bad_calls: int = 0
    is_well_formed: bool = True

    def with_turn(self, turn: Turn, tokens: Sequence[int], logprob: float) -> "History":
        start = len(self.tokens) - self.prompt_length
        return replace(
            self.with_messages([turn.message], tokens),
            turns=[*self.turns, (start, start + len(tokens))],
            logprob=self.logprob + logprob,
            num_bad_calls=self.num_bad_calls + bool(turn.errors),
            is_well_formed=self.is_well_formed and turn.is_well_formed,
        )

    def with_messages(self, messages: Sequence[dict], tokens: Sequence[int] = ()) -> "History":
        return replace(self, messages=[*self.messages, *messages], tokens=[*self.tokens, *tokens])


@dataclass(eq=False)
class ActiveEpisode:
    """
    Attributes:
        number: among the rollouts of its prompt.
        index: identifies it to the engine and the environments.
        need: lets the engine cancel its sequence.
        chat: None until the environment has been reset.
        history_when_done: at the point where the environment set its attribute `done`.
        row: its last turn, while the KV cache keeps that for the next one.
        is_end: it has finished within its limits.
        then: receives the environment's next result.
    """

    prompt: Prompt
    number: int
    index: int = 0
    need: Need = field(default_factory=lambda: Need(1, 1))
    opening: Opening = field(default_factory=Opening)
    chat: ToolChat | None = None
    history: History = field(default_factory=History)
    history_when_done: History | None = None
    row: Row | None = None
    is_end: bool = False
    then: Callable[[Any], None] | None = None

    def as_rollout(self, environment: Any, end_strings: EndStrings) -> Rollout:
        history = self.history
        tokens, first = list(history.tokens), history.prompt_length
        last_turn = first + (history.turns[-1][0] if history.turns else 0)
        opening, response = (torch.tensor(ids, dtype=torch.int64) for ids in (tokens[:first], tokens[first:]))
        episode = Episode(
            opening,
            list(history.messages),
            list(self.opening.tools),
            environment,
            history.num_bad_calls,
            history.is_well_formed,
        )
        return Rollout(
            self.prompt,
            response,
            self.is_end,
            is_empty=end_strings.are_all_of(tokens[:last_turn], tokens[last_turn:]),
            number=self.number,
            logprob=history.logprob,
            turns=list(history.turns),
            episode=episode,
        )
