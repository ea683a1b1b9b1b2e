"""The sections `model.rs.accept`, `model.rs.retry` and `model.rs.selection`."""

from typing import Literal

from pydantic import Field
from pydantic.dataclasses import dataclass

from nemo_aligner.common.settings import Section
from nemo_aligner.sampling.failure import SkipFailed


@dataclass(frozen=True)
class AcceptSettings(Section):
    """The section `model.rs.accept`: the reward threshold that a response must reach to be trained on."""

    at_least: float | None = Field(
        None,
        description="acceptance threshold: the lowest reward to train on; null: train on each prompt's best responses, "
        "whatever their reward",
    )
    reward: str | list[str] | None = Field(
        None,
        description="with several model.rs.rewards: the one that the threshold applies to, or a list with one per task",
    )


@dataclass(frozen=True)
class RetrySettings(Section):
    """The section `model.rs.retry`: further rounds of samples for unsolved prompts."""

    rounds: int = Field(
        0,
        ge=0,
        description="further rounds of samples for an unsolved prompt, each as large as the first; 0: off",
    )
    max_tokens: float | None = Field(
        None,
        gt=0,
        description="retry only prompts whose responses have at most this many tokens on average. If another prompt "
        "of the step got one of these responses too, repeated responses count as 0 tokens; null: 8, or 6 with a "
        "threshold",
    )
    temperature_factor: float = Field(
        3.0,
        ge=1,
        description="multiplies the temperature, with top_k at most 16, if at least half of the prompt's responses "
        "are duplicates; 1: off",
    )


@dataclass(frozen=True)
class SelectionSettings(Section):
    """The section `model.rs.selection`: how the responses to train on are chosen."""

    distinct: bool = Field(False, description="with top_n_rollouts > 1: deduplicate the responses to a prompt")
    skip_always_solved: bool = Field(
        False,
        description="with accept: skip prompts whose responses are all correct, as in DAPO; not with "
        "max_rollouts_per_prompt",
    )
    skip_unsolved: bool = Field(
        False,
        description="without a threshold: skip prompts whose responses all tie below the step's highest reward. "
        "If 6 prompts have low partial credit and 4 do better, the lowest 2 are skipped too",
    )
    skip_failed: SkipFailed = Field(
        False,
        description="without a threshold: train on no response with its step's lowest reward, unless all rewards of "
        "the step are equal and positive; binary: only if all its rewards are 0 or 1, and not in the SFT warm-up",
    )
    at_random: bool = Field(
        False,
        description="control experiment: train on the same number of randomly chosen responses; not "
        "with max_rollouts_per_prompt",
    )
    method: Literal["raft", "maxrl"] = Field(
        "raft",
        description="raft: train on the best or the correct responses; maxrl: also penalize wrong "
        "responses, which needs accept.at_least and top_n_rollouts of 2 or more",
    )
    train_on_truncated: bool = Field(
        False,
        description="also train on responses that the length limit truncated; no end token is added, so the model "
        "does not learn to stop there",
    )
    kl_penalty: float = Field(
        0.0,
        ge=0,
        allow_inf_nan=False,
        description="rank responses by their reward minus this coefficient times their KL from the starting model, "
        "in nats per response; 0: off",
    )
