"""The rewards that a configuration names. Imports neither torch nor NeMo: rewards are tried before these are there."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from omegaconf import DictConfig

from nemo_aligner.common.settings import value_at
from nemo_aligner.data.labels import LabelSet
from nemo_aligner.data.settings import saved_labels
from nemo_aligner.rewards.environments.state import ENVIRONMENT_REWARD
from nemo_aligner.rewards.find_function import Source
from nemo_aligner.rewards.functions.process import FunctionProcess, TimeLimits, plain_dict
from nemo_aligner.rewards.functions.reasoning_view import Sees
from nemo_aligner.rewards.functions.signature import Signature
from nemo_aligner.rewards.names import full_target, implied_kwargs, reward_names, short_name

ACCEPTED_ANSWERS = "model.data.accepted_answers"
SEVERAL_ANSWERS = "model.data.several_answers"
WHOLE_LISTS = "model.data.whole_lists"
LIST_SETTINGS = (ACCEPTED_ANSWERS, SEVERAL_ANSWERS, WHOLE_LISTS)  # unless they are given, they follow the rewards
ONLY = "model.rs.reward"  # the section of a single reward


@dataclass(frozen=True)
class RewardSource:
    """One configured reward: a Python function (`target`) or a server (`remote_rm`, its section)."""

    key: str
    remote_key: str
    target: str | None = None
    kwargs: Mapping | None = None
    remote_rm: DictConfig | None = None
    weight: float = 1.0
    num_workers: int = 1
    first_timeout_s: float = TimeLimits.first_call
    timeout_s: float = TimeLimits.call
    total_timeout_s: float = TimeLimits.total
    completions: str = "text"
    sees: Sees = "auto"
    name: str = ""  # tells equal rewards apart, each of which has its own processes
    labels: tuple[str, ...] = ()  # the entries of the label set, for a grader that reads one

    def start(self, signature: Signature | None = None) -> FunctionProcess:
        """A process of the function's own; with `signature`, one that is not started yet (see `FunctionProcess`)."""
        limits = TimeLimits(self.first_timeout_s, self.timeout_s, self.total_timeout_s)
        source = Source(self.key, self.full_target)
        return FunctionProcess(
            source, self.full_kwargs, limits, self.key != ONLY, self.completions, self.sees, signature
        )

    @property
    def reads_labels(self) -> bool:
        """Whether it is a built-in grader that takes the dataset's label set."""
        return short_name(str(self.target)) in ("label", "exact_match", "majority_vote")

    @property
    def is_label_grader(self) -> bool:
        """Whether it is the grader `label`, which accepts only the names of the labels."""
        return short_name(str(self.target)) == "label"

    def with_labels(self, labels: LabelSet | None, are_given: bool) -> "RewardSource":
        """Return the source with this label set, if it reads one.

        A set that was only detected must not change a verdict. So only `label` gets it, to check its references.
        """
        is_used = labels and self.reads_labels and (are_given or labels.values or self.is_label_grader)
        return replace(self, labels=tuple(labels.entries)) if labels and is_used else self

    @property
    def full_target(self) -> str:
        assert self.target is not None
        return full_target(self.target)

    @property
    def full_kwargs(self) -> dict:
        """With the options that the target stands for."""
        assert self.target is not None
        labels = {"labels": [*self.labels]} if self.labels else {}
        return {**implied_kwargs(self.target), **labels, **plain_dict(Source(self.key, self.target), self.kwargs)}


def reward_sources(cfg: DictConfig) -> dict[str, RewardSource]:
    """Every configured reward by name; a single one has the name "". None if all data has responses with rewards."""
    rs, data = cfg.model.rs, cfg.model.data
    if data.data_impl == "rollouts" and data.get("validation_impl") in (None, "rollouts"):
        return {}
    labels = saved_labels(data), data.get("labels") is not None
    if rs.get("rewards") is None:
        entry = {**(rs.get("reward") or {}), "remote_rm": cfg.get("remote_rm")}
        return {"": RewardSource(ONLY, "remote_rm", **entry).with_labels(*labels)}
    keys = {name: f"model.rs.rewards.{name}" for name in rs.rewards}
    return {
        name: RewardSource(key, f"{key}.remote_rm", **rs.rewards[name]).with_labels(*labels)
        for name, key in keys.items()
    }


def function_sections(rs: DictConfig) -> dict[str, DictConfig]:
    """The sections of `model.rs` that can configure a reward function, by their full keys. `rs` need not be valid."""
    if not isinstance(rs.get("rewards"), DictConfig):
        return {ONLY: rs.reward} if "reward" in rs else {}
    entries = {f"model.rs.rewards.{name!s}": entry for name, entry in rs.rewards.items()}
    return {key: entry for key, entry in entries.items() if isinstance(entry, DictConfig) and entry.get("target")}


def name_of(source: RewardSource) -> str:
    """The name in logs of a reward that the configuration does not name."""
    return next(iter(reward_names([source.target or "server"])))


def with_environment_reward(sources: dict[str, RewardSource], weight: float) -> dict[str, RewardSource]:
    """The sources and, under the name "environment", what the environment's `get_reward` returns."""
    named = {name or name_of(each): each for name, each in sources.items()}
    return {**named, "environment": RewardSource("model.rs.environment", "", ENVIRONMENT_REWARD, weight=weight)}


def implied_list_settings(rs: DictConfig) -> dict[str, str]:
    """Return the `LIST_SETTINGS` that make SFT read a list as the rewards do, with reasons. `rs` need not be valid."""
    implied = {}
    for section in filter(None, function_sections(rs).values()):
        name = short_name(str(section.get("target")))
        several = value_at(section, "kwargs.several_answers")
        if name == "json_match" or (name in ("exact_match", "math") and several is False):
            implied[WHOLE_LISTS] = "the reward requires the whole list"
        elif name in ("exact_match", "math"):
            implied[ACCEPTED_ANSWERS] = "the reward accepts any entry of a list"
            implied |= {SEVERAL_ANSWERS: "as for the reward"} if several else {}
    return implied
