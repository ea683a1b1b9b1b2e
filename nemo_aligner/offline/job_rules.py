"""How a resumed job reads its rows, what its rewards see, and the weight of `get_reward`: as when it began."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.offline.settings import Rewards
from nemo_aligner.offline.work_folder import JOB
from nemo_aligner.rewards.reasoning_view import Sees
from nemo_aligner.storage.outputs import write_atomically

RULES = "rules.json"  # in a job's work folder


@dataclass(frozen=True)
class JobRules:
    """
    Attributes:
        version: that began the job, if it is "0.4" or "0.5"; these did not store their rules.
        sees: by the name and target of each reward.
        environment_weight: None if it is not decided.
        legacy_reading: the job began before 0.7.0; see `DataSettings`.
    """

    version: str | None = None
    sees: Mapping[str, Sees] = field(default_factory=dict)
    environment_weight: float | None = None
    legacy_reading: bool = False

    @classmethod
    def read(cls, folder: Path, version: str | None) -> "JobRules":
        """Those in a work folder. Without any, the job is new, or one of this `version`."""
        file = folder / RULES
        if not file.exists():
            return cls(version, legacy_reading=version is not None)
        return cls(**{"legacy_reading": True, **json.loads(file.read_text())})

    def write(self, folder: Path) -> None:
        write_atomically(folder / RULES, json.dumps(asdict(self), indent=1))

    def reading(self, form: RecordForm) -> RecordForm:
        """The command's form, with the job's own reading."""
        return replace(form, legacy_reading=self.legacy_reading)

    def applied_to(self, rewards: Rewards, has_environment: bool) -> Rewards:
        """The rewards with these rules in place of those that the command leaves undecided."""
        of_version: dict[str | None, Sees] = {"0.4": "as_sent", "0.5": "auto_0.5"}
        sees = [self.sees.get(key, of_version.get(self.version, "auto")) for key in _keys(rewards)]
        always_added = 1.0 if has_environment and self.version == "0.4" else None
        weights = (rewards.environment_weight, self.environment_weight, always_added)
        weight = next((each for each in weights if each is not None), None)
        return replace(rewards, sees=rewards.sees or sees, environment_weight=weight)

    def decided(self, rewards: Rewards) -> "JobRules":
        """These rules, updated to those of `RunningRewards.settings`."""
        sees = {**self.sees, **dict(zip(_keys(rewards), rewards.sees, strict=True))}
        return replace(self, sees=sees, environment_weight=rewards.environment_weight)


def version_of_jobs(folders: Iterable[Path]) -> str | None:
    """For `JobRules.read`, from the work folders of sampled models; None if none has begun."""
    jobs = [json.loads(file.read_text() or "{}") for folder in folders if (file := folder / JOB).exists()]
    return next(("0.5" if "--extra-body" in job else "0.4" for job in jobs if job), None)


def _keys(rewards: Rewards) -> list[str]:
    return [f"{name}={target}" for name, target in rewards.by_name.items()]
