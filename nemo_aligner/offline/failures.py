"""Identifies and reports the failed prompts of a job. The same command retries them, so their work is kept."""

from collections.abc import Iterable

from nemo_aligner.common.coverage import check_coverage
from nemo_aligner.common.log import log
from nemo_aligner.data.rollout import Rollout
from nemo_aligner.servers.endpoints.refusals import CRASHED, NO_RATING, REQUEST_FAILED

SAMPLING_FAILED = "had requests that the server rejected: "  # begins `Completion.error`
SCORING_FAILED = "scoring_failed"  # the key in `Rollout.details` of the reason
_OF_REWARD = "had responses on which "


def sampling_failed(rollout: Rollout) -> bool:
    return rollout.completion is not None and rollout.completion.error.startswith(SAMPLING_FAILED)


def mark_failed_scoring(rollout: Rollout, is_lost: bool) -> None:
    """Set `SCORING_FAILED` in a rollout's details if it has no reward because scoring failed.

    That is so if `is_lost`, which means a crash or a timeout, if a grader crashed, or if a judge gave no rating.

    A response that the reward function itself chose not to score is not marked.
    """
    reason = str(rollout.details.get("unjudged", ""))
    if is_lost or reason.startswith((REQUEST_FAILED, NO_RATING, CRASHED)):
        rollout.details[SCORING_FAILED] = reason


def failure_of(rollouts: Iterable[Rollout]) -> str | None:
    """Return the reason of the first sampling or scoring failure among a prompt's rollouts; None if there is none.

    The reason is worded to follow a count of prompts, as in "3 of 10 prompts had requests that the server rejected".
    """
    for rollout in rollouts:
        if sampling_failed(rollout):
            return rollout.parsed.error
        if SCORING_FAILED in rollout.details:
            return scoring_failure(rollout.details[SCORING_FAILED])
    return None


def scoring_failure(reason: object) -> str:
    """Return the phrase "had responses on which the reward function <reason>", to follow a count of prompts.

    `reason` is the value of `SCORING_FAILED` in a rollout's details.
    """
    return f"{_OF_REWARD}the reward function {reason}"


def plain_reason(reason: str) -> str:
    """Return a failure's bare reason, without a lead-in such as "had requests that the server rejected: ".

    Such lead-ins are worded for a count of prompts, and do not fit the entry of a single prompt.
    """
    return reason.removeprefix(SAMPLING_FAILED).removeprefix(_OF_REWARD).replace("are left out: they are ", "", 1)


def report_failures(num_failed: int, total: int, unit: str, retry: str) -> None:
    """Warn that `num_failed` of `total` items have failed, or raise RewardError if they are too many.

    Does nothing without failures. In the message, `unit` names the items and `retry` says how to retry them.
    """
    check_coverage(num_failed, total, f"failed; {retry}", unit)
    if num_failed:
        log.warning(f"{num_failed:,} of {total:,} {unit} failed; {retry}")
