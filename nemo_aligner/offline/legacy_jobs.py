"""The settings with which a `generate`, `evaluate` or `score` job is resumed if an earlier release began it."""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from nemo_aligner.device import default_precision
from nemo_aligner.rewards.functions.reasoning_view import Sees
from nemo_aligner.stored_files import read_record


@dataclass(frozen=True)
class ReleaseRules:
    """One release's behavior, for resuming a job that has no rules.json. The defaults are the current release's.

    Attributes:
        sees: the text of a response that each reward function gets (`--reward-sees`).
        environment_weight: of `get_reward`; None if that depends on the rewards.
        drops_options: sampling options that a server rejects are left out.
    """

    sees: Sees = "auto"
    environment_weight: float | None = None
    drops_options: bool = False


RULES_OF: dict[str | None, ReleaseRules] = {
    "0.4": ReleaseRules("as_sent", 1.0, drops_options=True),
    "0.5": ReleaseRules("auto_0.5"),
    None: ReleaseRules(),
}


def rules_today(stored: dict[str, Any], version: str | None) -> dict[str, Any]:
    """Return the arguments for `JobRules`, the settings that a resumed job keeps, from its stored rules.json.

    Keys that an older file lacks get the values that keep the old behavior. If `stored` is empty, the arguments follow
    from the `version` that began the job; None stands for a new job.
    """
    if not stored:
        return {"version": version, "legacy_reading": version is not None, "keeps_unlabelled": version is not None}
    return {"legacy_reading": True, "keeps_unlabelled": True, **stored}  # 0.7.0 and 0.11.0 added these keys


def job_today(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the contents of a `job.json`, with defaults for --precision and --rounding if it predates 0.10.0."""
    return {"--precision": default_precision(), "--rounding": "nearest", **stored}


def version_of_jobs(job_files: Iterable[Path]) -> str | None:
    """Return the release, "0.4" or "0.5", that began a job which has no rules.json, from its job.json files.

    Returns None if none of the files has content, as before any model's sampling has begun.
    """
    return next(("0.5" if "--extra-body" in job else "0.4" for job in map(read_record, job_files) if job), None)


def version_of_scores(journal: Path) -> str | None:
    """Return the release, "0.4" or "0.5", that wrote the journal of a `score` job which has no rules.json.

    Returns None if the journal is missing or empty. The first line of version 0.4.0 is a hash.
    """
    if not journal.exists() or journal.stat().st_size == 0:
        return None
    with open(journal, "rb") as file:
        return "0.5" if file.read(1) == b"{" else "0.4"
