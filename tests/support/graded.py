"""Has a grader judge responses as a run does: in a process of its own."""

import functools

from nemo_aligner.rewards.functions.process import start_reward_function
from nemo_aligner.rewards.functions.scoring import score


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
