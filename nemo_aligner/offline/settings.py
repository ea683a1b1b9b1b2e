"""The immutable settings of `generate` and `evaluate`. Imports neither torch nor NeMo."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from nemo_aligner.data.nlp.prompt_records import RecordForm
from nemo_aligner.rewards.environment_state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.names import is_majority_vote, reward_names
from nemo_aligner.rewards.reasoning_view import Sees

Format = Literal["rollouts", "sft", "preference"]


@dataclass(frozen=True)
class Sampling:
    """How each response is drawn. Saved responses are reused only with equal values."""

    max_length: int = 256
    temperature: float = 1.0  # 0 is greedy decoding
    top_p: float | None = None
    end_strings: Sequence[str] = ()
    seed: int = 0
    extra_body: Mapping[str, Any] | None = None  # further fields of the requests to an endpoint

    @property
    def params(self) -> dict[str, Any]:
        """As keys of `model.rs.sampling_params`."""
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
    """

    num_samples: int = 1
    keep: int | None = None
    min_reward: float | None = None
    format: Format = "rollouts"
    is_adaptive: bool = False
    threshold_on: str | None = None
    with_reasoning: bool = True

    @property
    def identity(self) -> str:
        """Part of the names of a work folder's markers, so it must stay as released versions wrote it."""
        return repr(self).replace(type(self).__name__, "Selection", 1)


@dataclass(frozen=True)
class Rewards:
    """The values of `--reward` and the flags that go with it. `kwargs` are YAML; `sees` is empty or one per reward."""

    targets: Sequence[str] = ()
    kwargs: Sequence[str] = ()
    timeout_s: float | None = None
    num_workers: int | None = None
    weights: Sequence[float] = ()
    sees: Sequence[Sees] = ()
    environment_weight: float | None = None
    completions: str = "text"

    @property
    def by_name(self) -> dict[str, str]:
        named = reward_names(self.targets).items()
        return {"environment" if target == ENVIRONMENT_REWARD else name: target for name, target in named}

    @property
    def is_vote(self) -> bool:
        """Whether a response's reward depends on the other responses to its prompt."""
        return any(map(is_majority_vote, self.targets))


@dataclass(frozen=True)
class Tools:
    """The arguments of `having_tools`."""

    environment: str | None = None
    tools: Sequence[str] = ()
    max_turns: int = 8
    timeout_s: float = 60


@dataclass(frozen=True)
class Resources:
    """What determines speed, but not results. None is chosen automatically.

    Attributes:
        concurrency: requests in flight to an endpoint.
        api_key_env: the name of the environment variable with the endpoint's key.
        token_budget: the prompt and completion tokens of an endpoint, over all starts of a job; None is no limit.
    """

    devices: int | None = None
    tensor_parallel: int | None = None
    pipeline_parallel: int | None = None
    concurrency: int = 16
    api_key_env: str = "OPENAI_API_KEY"
    token_budget: int | None = None


@dataclass(frozen=True)
class OfflineSettings:
    """Everything but the model and the output."""

    prompts: Sequence[str]
    form: RecordForm
    sampling: Sampling = Sampling()
    selection: DatasetSettings = DatasetSettings()
    rewards: Rewards = Rewards()
    tools: Tools = Tools()
    resources: Resources = Resources()


def is_endpoint(model: str) -> bool:
    """Whether a model is given as the URL of an OpenAI-compatible server."""
    return model.startswith(("http://", "https://"))
