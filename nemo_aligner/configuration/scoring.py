"""The rewards and tools of a run, as typed settings. Imports neither torch nor NeMo."""

from collections.abc import Mapping
from dataclasses import dataclass

from omegaconf import DictConfig

from nemo_aligner.data.settings import saved_schema
from nemo_aligner.environments.settings import KEY, EnvironmentSettings
from nemo_aligner.rewards.sources import RewardSource, reward_sources


@dataclass(frozen=True)
class Scoring:
    """The rewards, the environment and the response format of a run.

    `sources` has the rewards by name, without the environment's own. `schema` is the response format's JSON Schema.
    """

    sources: Mapping[str, RewardSource]
    environment: EnvironmentSettings
    schema: str = ""

    @classmethod
    def of(cls, cfg: DictConfig) -> "Scoring":
        """Read the scoring settings from a run's config. Raises ConfigError for a mistake in `model.rs.environment`."""
        environment = EnvironmentSettings.of(cfg.model.rs.get("environment"), KEY)
        return cls(reward_sources(cfg), environment, saved_schema(cfg.model.data))
