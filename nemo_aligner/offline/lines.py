"""A response as a line of a rollouts file, the form in which this package handles it."""

import json
import math
from collections.abc import Mapping
from typing import Any

from nemo_aligner.rollout import PART_PREFIX, Rollout

Line = dict[str, Any]

ENVIRONMENT = "environment"  # what rewards get of an episode's environment; not written to the output
SKIPPED = "skipped"  # in place of a response: why there is none
_TEXTS = ("prompt", "response", "raw_response", "response_tokens", "finished")


def response_line(row: int, number: int, response: Mapping, record: dict) -> Line:
    """A response that is not scored yet, with the keys of a run's rollout log.

    Args:
        row: the index of the prompt, whose `record` it is.
        number: among the responses to the prompt.
        response: `prompt`, `response`, `raw_response`, `response_tokens` and `finished`.
    """
    tokens = response["response_tokens"]
    return {
        "prompt_index": row,
        "number": number,
        **{key: response[key] for key in _TEXTS},
        "num_tokens": None if tokens is None else len(tokens),
        "reward": None,
        "record": record,
    }


def reward_fields(rollout: Rollout) -> Line:
    """What a scored rollout adds to its line."""
    parts = {f"{PART_PREFIX}{name}": or_null(part) for name, part in rollout.parts.items()}
    return {"reward": or_null(rollout.reward), **parts, **({"details": rollout.details} if rollout.details else {})}


def or_null(reward: float | None) -> float | None:
    return None if reward is None or math.isnan(reward) else reward


def as_json(line: Mapping) -> str:
    """One line of JSON Lines; write it with `errors="backslashreplace"`, as texts may have lone surrogates."""
    return json.dumps({key: line[key] for key in line if key != ENVIRONMENT}, ensure_ascii=False) + "\n"
