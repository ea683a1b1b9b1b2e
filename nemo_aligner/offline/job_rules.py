"""The settings that a resumed job keeps: how it reads rows, scores responses and selects them."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from nemo_aligner.common import migration
from nemo_aligner.common.stored_files import SETTINGS_FORMAT, write_record
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.offline.settings import OfflineSettings, Rewards
from nemo_aligner.rewards.functions.reasoning_view import Sees, resumed_view
from nemo_aligner.rewards.sources import RewardSource
from nemo_aligner.run.unlabelled_rows import find_labelled_column
from nemo_aligner.sampling.failure import SkipFailed

RULES = "rules.json"  # in a job's work folder


@dataclass(frozen=True)
class JobRules:
    """Stores the settings that a job keeps when it is resumed.

    Attributes:
        sees: the resolved `--reward-sees` value of each reward, keyed by the reward's name and target.
        environment_weight: the weight of the environment's reward; None if it has not been decided.
        context_columns: as in `RecordForm`.
        skip_failed: as in `DatasetSettings`.
    """

    sees: Mapping[str, Sees] = field(default_factory=dict)
    environment_weight: float | None = None
    context_columns: bool = True
    skip_failed: SkipFailed = True

    @classmethod
    def read(cls, folder: Path) -> "JobRules":
        """Read the rules.json in a job's work folder. A new job has none, and nothing is decided for it."""
        return cls(**migration.read_rules(folder / RULES))

    def write(self, folder: Path) -> None:
        write_record(folder / RULES, asdict(self), SETTINGS_FORMAT)

    def reading(self, form: RecordForm) -> RecordForm:
        """Return `form` with the job's way to read a mapped question."""
        return replace(form, context_columns=form.context_columns and self.context_columns)

    def reading_and_selecting(self, settings: OfflineSettings) -> OfflineSettings:
        """Return `settings` with the job's ways to read a mapped question and to recognize failed responses."""
        selection = replace(settings.selection, skip_failed=self.skip_failed)
        return replace(settings, form=self.reading(settings.form), selection=selection)

    def applied_to(self, rewards: Rewards) -> Rewards:
        """Return the reward settings with their automatic values replaced by the values that this job has kept.

        These are the text of a response that each reward function gets (`--reward-sees`), and the weight of the
        environment's reward. Values that the user has given stay.
        """
        sees = {
            name: resumed_view(each.sees, self.sees.get(_key(name, each))) for name, each in rewards.sources.items()
        }
        weight = self.environment_weight if rewards.environment_weight is None else rewards.environment_weight
        return replace(rewards.seeing(sees), environment_weight=weight)

    def decided(self, rewards: Rewards) -> "JobRules":
        """Return a copy of the settings that the job keeps for resuming, updated from the resolved `rewards`.

        The copy has the text of a response that each reward function gets (`--reward-sees`), and the weight of the
        environment's reward.
        """
        sees = {**self.sees, **{_key(name, each): each.sees for name, each in rewards.sources.items()}}
        return replace(self, sees=sees, environment_weight=rewards.environment_weight)


def without_unlabelled(form: RecordForm, paths: Sequence[str], rewards: Rewards) -> RecordForm:
    """Return `form` with its `labelled_column`, if the rewards need labels that some rows in `paths` lack.

    Raises:
        ConfigError: if no row of a file has a label.
    """
    return replace(form, labelled_column=find_labelled_column(rewards.labels, paths, form, rewards.sources.values()))


def _key(name: str, source: RewardSource) -> str:
    return f"{name}={source.target}"
