"""The immutable settings of `generate` and `evaluate`. Imports neither torch nor NeMo."""

import itertools
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from nemo_aligner.common.precision import Rounding
from nemo_aligner.configuration.flags import Flags
from nemo_aligner.data.labels import LabelSet
from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.rewards.functions.reasoning_view import Sees
from nemo_aligner.rewards.names import is_majority_vote
from nemo_aligner.rewards.sources import RewardSource
from nemo_aligner.run.loading.options import NO_OPTIONS, ModelOptions
from nemo_aligner.sampling.failure import SkipFailed

Format = Literal["rollouts", "sft", "preference"]


@dataclass(frozen=True)
class Sampling:
    """How each response is drawn. Saved responses are reused only with equal values."""

    max_length: int = Flags.max_length
    temperature: float = Flags.temperature  # 0 is greedy decoding
    top_p: float | None = None
    end_strings: Sequence[str] = ()
    seed: int = Flags.seed
    extra_body: Mapping[str, Any] | None = None  # further fields of the requests to an endpoint

    @property
    def params(self) -> dict[str, Any]:
        """The sampling settings under the keys of `model.rs.sampling_params`."""
        params: dict[str, Any] = {"use_greedy": True} if self.temperature == 0 else {"temperature": self.temperature}
        return {"end_strings": [*self.end_strings], **params, **({} if self.top_p is None else {"top_p": self.top_p})}


@dataclass(frozen=True)
class DatasetSettings:
    """How many responses a prompt gets, and which of them are written.

    Attributes:
        num_samples: per prompt; with adaptive sampling, the budget.
        keep: the first `keep` accepted responses are kept. None keeps the best one.
        min_reward: the acceptance threshold; None accepts any reward.
        is_adaptive: sampling stops as soon as a prompt has enough responses to keep.
        threshold_on: the name of the reward to which `min_reward` applies; None for the sum.
        with_reasoning: examples include the responses' reasoning.
        writes_threshold: SFT examples have a column with `min_reward`.
        skip_failed: which responses have failed if there is no threshold; see `passing_threshold`.
    """

    num_samples: int = 1
    keep: int | None = None
    min_reward: float | None = None
    format: Format = "rollouts"
    is_adaptive: bool = False
    threshold_on: str | None = None
    with_reasoning: bool = True
    writes_threshold: bool = field(default=False, repr=False)
    skip_failed: SkipFailed = field(default=True, repr=False)

    @property
    def identity(self) -> str:
        """A text that identifies these settings.

        The names of the files that mark a job's chunks as complete depend on the text, so it must not change.
        """
        return repr(self).replace(type(self).__name__, "Selection", 1)


@dataclass(frozen=True)
class Rewards:
    """The reward settings of a job.

    Attributes:
        sources: by name, in the order of `--reward`. Their `sees` is "auto" unless it is given or decided.
        environment_weight, num_workers: None is automatic.
        has_weights: `--weight` was given.
        labels: from `given_labels`.
        saved_labels: the labels of the run of `--config`.
    """

    sources: Mapping[str, RewardSource] = field(default_factory=dict)
    environment_weight: float | None = None
    num_workers: int | None = None
    has_weights: bool = False
    labels: Sequence[str] | None = None
    saved_labels: LabelSet | None = None

    @property
    def targets(self) -> list[str]:
        return [str(each.target) for each in self.sources.values()]

    def seeing(self, sees: Mapping[str, Sees]) -> "Rewards":
        """Return a copy of the reward settings with each reward's `--reward-sees` value taken from `sees`, by name.

        That value selects the text of a response that the reward function gets.
        """
        return replace(self, sources={name: replace(each, sees=sees[name]) for name, each in self.sources.items()})

    @property
    def is_vote(self) -> bool:
        """Whether a response's reward depends on the other responses to its prompt."""
        return any(map(is_majority_vote, self.targets))


@dataclass(frozen=True)
class Tools:
    """The environment and tools of a job, as the arguments of `having_tools`."""

    environment: str | None = None
    tools: Sequence[str] = ()
    max_turns: int = Flags.max_turns
    timeout_s: float = Flags.tools_timeout


@dataclass(frozen=True)
class Resources:
    """The settings that determine a job's speed, but not its results. A value of None is chosen automatically.

    Attributes:
        concurrency: requests in flight to an endpoint.
        api_key_env: the name of the environment variable with the endpoint's key.
        token_budget: the prompt and completion tokens of an endpoint, over all launches of a job; None is no limit.
        collective_timeout: minutes that a rank waits for the others.
    """

    devices: int | None = None
    tensor_parallel: int | None = None
    pipeline_parallel: int | None = None
    concurrency: int = Flags.concurrency
    api_key_env: str | None = Flags.api_key_env
    token_budget: int | None = None
    collective_timeout: float = Flags.collective_timeout


@dataclass(frozen=True)
class OfflineSettings:
    """All settings of an offline job except the model and the output.

    Attributes:
        options: the model options from the flags, which apply to all models.
        of_run: the model that the run of `--config` started from, and the options that it had there.
        precision, rounding: of local models, "bf16" or "float32", and as `model.rs.rounding`; None is automatic.
        carried: the settings that the models have brought, from `carried_settings`. `form` and `sampling` have them.
        has_default_length: the user has not chosen `sampling.max_length`, so it must not decide the result.
    """

    prompts: Sequence[str]
    form: RecordForm
    sampling: Sampling = Sampling()
    selection: DatasetSettings = DatasetSettings()
    rewards: Rewards = Rewards()
    tools: Tools = Tools()
    resources: Resources = Resources()
    options: ModelOptions = NO_OPTIONS
    of_run: tuple[str, ModelOptions] | None = None
    precision: str | None = None
    rounding: Rounding | None = None
    carried: Mapping[str, Any] = field(default_factory=dict)
    has_default_length: bool = False

    def options_of(self, model: str) -> ModelOptions:
        """Return the options for loading `model`, which are usually those from the command line.

        If `model` is the one that the training run of `--config` started from, that run's options fill in the ones that
        are not given. A model that the run has trained includes them already.
        """
        if self.of_run is None or Path(model).resolve() != Path(self.of_run[0]).resolve():
            return self.options
        return replace(self.of_run[1], **{name: value for name, value in asdict(self.options).items() if value})


def is_endpoint(model: str) -> bool:
    """Return whether a model is given as the URL of an OpenAI-compatible server."""
    return model.startswith(("http://", "https://"))


def new_evaluation_folder() -> Path:
    """Return the first of `runs/evaluation`, `runs/evaluation_2` and so on that does not exist."""
    names = itertools.chain(["evaluation"], (f"evaluation_{number}" for number in itertools.count(2)))
    return next(path for name in names if not os.path.lexists(path := Path("runs", name)))
