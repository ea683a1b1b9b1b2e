"""The rewards of a batch, with the reasons for those that are missing."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch


@dataclass
class Scores:
    """The rewards and details that a reward function has returned for B responses.

    Attributes:
        rewards: [B] float32 on the CPU; NaN where there is none. If neither `lost` nor `unjudged` says why, the reward
            does not apply to that response.
        lost: maps a response's index to the reason for a temporary failure: the function's process was lost, or a
            service refused every attempt. These responses may be scored later.
        unjudged: maps a response's index to the reason why it cannot be scored at all.
        details: what the function returned beside the scores: numbers, truth values, texts; B dicts.
        parts: the rewards of which these are a weighted sum, by name, unweighted; like `rewards`.
    """

    rewards: torch.Tensor
    lost: dict[int, str] = field(default_factory=dict)
    unjudged: dict[int, str] = field(default_factory=dict)
    details: list[dict] = field(default_factory=list)
    parts: dict[str, torch.Tensor] = field(default_factory=dict)

    def notes(self) -> list[dict[str, str | dict]]:
        """Return one dict per response with what is known about it besides its reward.

        The optional keys are "lost" (why scoring failed for now), "unjudged" (why it cannot be scored) and "details".
        """
        given: dict[str, Mapping] = {
            "lost": self.lost,
            "unjudged": self.unjudged,
            "details": dict(enumerate(self.details)),
        }
        return [
            {name: by_row[row] for name, by_row in given.items() if by_row.get(row)} for row in range(len(self.rewards))
        ]

    def spread(self, rows: Sequence[int], size: int) -> "Scores":
        """Return the scores of a batch of `size` responses, with these scores at `rows` and no reward elsewhere."""
        scores = Scores(torch.full((size,), math.nan), details=[{} for _ in range(size)])
        scores.rewards[list(rows)] = self.rewards
        scores.lost, scores.unjudged = (
            {rows[row]: reason for row, reason in reasons.items()} for reasons in (self.lost, self.unjudged)
        )
        for row, details in zip(rows, self.details, strict=True):
            scores.details[row] = details
        return scores

    @classmethod
    def of(cls, rewards: torch.Tensor, notes: Sequence[Mapping]) -> "Scores":
        """Build `Scores` from rewards [B] and one dict of notes per response.

        A note's optional keys are "lost" (why scoring failed for now), "unjudged" (why the response cannot be scored)
        and "details".
        """
        lost, unjudged = (
            {row: note[name] for row, note in enumerate(notes) if name in note} for name in ("lost", "unjudged")
        )
        return cls(rewards, lost, unjudged, [note.get("details", {}) for note in notes])
