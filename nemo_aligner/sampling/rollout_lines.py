"""Converts between rollouts and the lines of a rollouts file."""

import json
import math
from collections.abc import Mapping
from typing import Any

from nemo_aligner.data.chat.completion import Completion
from nemo_aligner.data.reward_parts import PART_PREFIX
from nemo_aligner.data.rollout import Prompt, Rollout, shortest_reward


def as_line(rollout: Rollout) -> dict[str, Any]:
    """Return a rollout as a dict with the keys of a run's rollout log. Its text must have been parsed already."""
    place = {"prompt_index": rollout.prompt.index, "number": rollout.number}
    return {**place, **rollout.parsed.as_fields(), **rollout.score_fields(), "record": rollout.prompt.record}


def from_line(line: Mapping[str, Any], prompt: Prompt, number: int) -> Rollout:
    """Return the rollout that a line of a rollouts file describes. A missing reward leaves the rollout unscored."""
    # Our lines from a chat endpoint have the user's message as their prompt; other tools store the rendered chat.
    last = prompt.record["messages"][-1].get("content") if prompt.record.get("messages") else None
    is_message = line.get("prompt_index") is not None and line.get("prompt") == last
    rollout = Rollout.of_text(prompt, Completion.from_fields(line, continues_prompt=not is_message), number)
    if line.get("reward") is not None:
        set_scores(rollout, line)
    return rollout


def set_scores(rollout: Rollout, fields: Mapping[str, Any]) -> None:
    """Set the rollout's reward, reward components and details from the saved `fields`. A null reward becomes NaN."""
    rollout.reward, rollout.details = _or_nan(fields["reward"]), fields.get("details") or {}
    named = (name for name in fields if name.startswith(PART_PREFIX))
    rollout.parts = {name.removeprefix(PART_PREFIX): _or_nan(fields[name]) for name in named}


def with_shortest_rewards(line: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a saved rollout or example, with float32 artifacts removed from its rewards.

    For example, 0.699999988079071 becomes 0.7.
    """
    return {key: shortest_reward(x) if "reward" in key and isinstance(x, float) else x for key, x in line.items()}


def as_json(line: Mapping) -> str:
    """Return `line` as one line of JSON Lines text, with its newline.

    Write it with `errors="backslashreplace"`, as texts may have lone surrogates.
    """
    return json.dumps(line, ensure_ascii=False) + "\n"


def _or_nan(reward: float | None) -> float:
    return math.nan if reward is None else shortest_reward(reward)
