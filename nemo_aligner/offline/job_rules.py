"""The settings that a resumed job keeps: how it reads rows, what its rewards see, and the weight of `get_reward`."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.offline.legacy_jobs import RULES_OF, ReleaseRules, rules_today, version_of_jobs
from nemo_aligner.offline.settings import Rewards
from nemo_aligner.offline.work_folder import JOB
from nemo_aligner.rewards.functions.reasoning_view import Sees
from nemo_aligner.rewards.sources import RewardSource
from nemo_aligner.run.unlabelled_rows import find_labelled_column
from nemo_aligner.stored_files import read_record, write_record

RULES = "rules.json"  # in a job's work folder


@dataclass(frozen=True)
class JobRules:
    """Stores the settings that a job keeps when it is resumed, possibly by a later version.

    Attributes:
        version: "0.4" or "0.5" if that release started the job, and otherwise None. Those wrote no rules.json.
        sees: the resolved `--reward-sees` value of each reward, keyed by the reward's name and target.
        environment_weight: the weight of the environment's reward; None if it has not been decided.
        legacy_reading: the job began before 0.7.0; see `DataSettings`.
        keeps_unlabelled: the job began before 0.11.0, so its row numbers count the rows without a label.
    """

    version: str | None = None
    sees: Mapping[str, Sees] = field(default_factory=dict)
    environment_weight: float | None = None
    legacy_reading: bool = False
    keeps_unlabelled: bool = False

    @classmethod
    def read(cls, folder: Path, version: str | None) -> "JobRules":
        """Read the settings that a resumed job keeps from the rules.json in its work folder.

        Without that file, return the defaults of the release `version` that began the job; None stands for a new job.
        """
        return cls(**rules_today(read_record(folder / RULES), version))

    @classmethod
    def of_sampling(cls, folder: Path, work_folders: Iterable[Path]) -> "JobRules":
        """Read the settings that a resumed `generate` or `evaluate` job keeps from the rules.json in `folder`.

        Without that file, return the defaults of the release that began the job. The release is inferred from the
        job.json files in the models' `work_folders`.
        """
        return cls.read(folder, version_of_jobs(each / JOB for each in work_folders))

    def write(self, folder: Path) -> None:
        write_record(folder / RULES, asdict(self))

    @property
    def of_release(self) -> ReleaseRules:
        return RULES_OF[self.version]

    def reading(self, form: RecordForm, paths: Sequence[str], rewards: Rewards) -> RecordForm:
        """Return `form`, the options for reading data rows, completed for this job and the files in `paths`.

        `legacy_reading` is set if the job began before 0.7.0. `labelled_column` is set to the label column, if rows
        without a label are to be skipped.

        Raises:
            ConfigError: if no row of a file has a label.
        """
        sources = rewards.sources.values()
        column = find_labelled_column(rewards.labels, paths, form, sources, must_keep=self.keeps_unlabelled)
        return replace(form, legacy_reading=self.legacy_reading, labelled_column=column)

    def applied_to(self, rewards: Rewards, has_environment: bool) -> Rewards:
        """Return the reward settings with their automatic values replaced by the values that this job has kept.

        These are the text of a response that each reward function gets (`--reward-sees`), and the weight of the
        environment's reward. Values that the user has given stay.
        """
        sees = {
            name: self.sees.get(_key(name, each), self.of_release.sees) if each.sees == "auto" else each.sees
            for name, each in rewards.sources.items()
        }
        of_release = self.of_release.environment_weight if has_environment else None
        weights = (rewards.environment_weight, self.environment_weight, of_release)
        weight = next((each for each in weights if each is not None), None)
        return replace(rewards.seeing(sees), environment_weight=weight)

    def decided(self, rewards: Rewards) -> "JobRules":
        """Return a copy of the settings that the job keeps for resuming, updated from the resolved `rewards`.

        The copy has the text of a response that each reward function gets (`--reward-sees`), and the weight of the
        environment's reward.
        """
        sees = {**self.sees, **{_key(name, each): each.sees for name, each in rewards.sources.items()}}
        return replace(self, sees=sees, environment_weight=rewards.environment_weight)


def _key(name: str, source: RewardSource) -> str:
    return f"{name}={source.target}"
