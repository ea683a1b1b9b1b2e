"""Has a grader judge responses as a run does: in a process of its own."""

import functools
import json
from pathlib import Path

from nemo_aligner.rewards.functions.scorer import score, start_reward_function

_KNOWN_ERRORS = Path(__file__).parents[1] / "rewards/graders/known_errors.jsonl"
_ROWS = map(json.loads, _KNOWN_ERRORS.read_bytes().splitlines())
_ERRORS = {(row["question"], row["answer"], row["response"], row.get("grader")) for row in _ROWS}


def is_known_error(question: str, record: dict, response: str, grader: str | None = None) -> bool:
    """Whether the rule for unmarked answers is known to contradict the label. Tests also fail if it no longer does."""
    return any((question, str(record.get("answer")), response, each) in _ERRORS for each in (None, grader))


@functools.cache
def _started(grader: str, settings: tuple):
    return start_reward_function(f"nemo_aligner.rewards.graders.{grader}", dict(settings))


def graded(grader: str, responses: list[str], record: dict, prompt: str = "?", **settings) -> list[float]:
    """The rewards of responses to one prompt."""
    rows = len(responses)
    return score(
        _started(grader, tuple(settings.items())), [prompt] * rows, responses,
        response_tokens=[[1]] * rows, records=[record] * rows, finished=[True] * rows,
    ).tolist()  # fmt: skip
