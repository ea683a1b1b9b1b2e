"""Which prompts of a job have failed. The same command retries them, so their work is kept."""

from collections.abc import Iterable

from nemo_aligner.endpoints.refusals import NO_RATING, REQUEST_FAILED
from nemo_aligner.errors import RewardError
from nemo_aligner.log import log
from nemo_aligner.rollout import Rollout

TOLERATED_SHARE = 0.01  # of failed prompts, above which the exit code is 1
SAMPLING_FAILED = "had requests that the server rejected: "  # begins `Completion.error`, also in journals of 0.4.0
SCORING_FAILED = "scoring_failed"  # the key in `Rollout.details` of the reason
_OF_REWARD = "had responses on which "


def sampling_failed(rollout: Rollout) -> bool:
    return rollout.completion is not None and rollout.completion.error.startswith(SAMPLING_FAILED)


def mark_failed_scoring(rollout: Rollout, is_lost: bool) -> None:
    """Note if the reward is missing because of a crash, a timeout or a service, not by the function's own verdict."""
    reason = str(rollout.details.get("unjudged", ""))
    if is_lost or reason.startswith((REQUEST_FAILED, NO_RATING)):
        rollout.details[SCORING_FAILED] = reason


def failure_of(rollouts: Iterable[Rollout]) -> str | None:
    """The reason of the first failure among a prompt's rollouts, in words that continue "3 of 10 prompts"."""
    for rollout in rollouts:
        if sampling_failed(rollout):
            return rollout.parsed.error
        if SCORING_FAILED in rollout.details:
            return scoring_failure(rollout.details[SCORING_FAILED])
    return None


def scoring_failure(reason: object) -> str:
    """As `failure_of`, for the value of `SCORING_FAILED`."""
    return f"{_OF_REWARD}the reward function {reason}"


def plain_reason(reason: str) -> str:
    """A reason for one prompt, from the words that continue "3 of 10 prompts"."""
    return reason.removeprefix(SAMPLING_FAILED).removeprefix(_OF_REWARD).replace("are left out: they are ", "", 1)


def report_failures(num_failed: int, total: int, unit: str, retry: str) -> None:
    """Warn of failures, or raise RewardError if there are more than `TOLERATED_SHARE`. `retry` tells the remedy."""
    message = f"{num_failed:,} of {total:,} {unit} failed; {retry}"
    if num_failed > TOLERATED_SHARE * total:
        raise RewardError(message)
    if num_failed:
        log.warning(message)
