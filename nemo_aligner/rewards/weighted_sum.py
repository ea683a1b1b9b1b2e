"""Weighted sum of several rewards of any kind."""

from collections.abc import Mapping
from typing import Any

import torch

from nemo_aligner.errors import RewardError
from nemo_aligner.rewards.scorer import Adapter, Scorer, ScoresFuture
from nemo_aligner.rewards.scores import Scores


class WeightedSum(Scorer):
    """The weighted sum of the rewards that apply to a response; none if no reward applies or one of them has failed.

    Details are called `<reward>/<name>`.

    Args:
        rewards: name -> (weight, an object with `infer_rm`).
    """

    def __init__(self, rewards: Mapping[str, tuple[float, Any]]):
        self.rewards, self.part_names = rewards, [*rewards]
        self._scorers = {name: (weight, Adapter(reward)) for name, (weight, reward) in rewards.items()}
        self.description = {name: [weight, each.description] for name, (weight, each) in self._scorers.items()}
        self.record_keys = frozenset(key for _, each in self._scorers.values() for key in each.record_keys)
        self.detail_names = [f"{name}/{key}" for name, (_, each) in self._scorers.items() for key in each.detail_names]
        self.num_workers = max((each.num_workers for _, each in self._scorers.values()), default=1)

    def infer_rm(self, rollout_batch: Mapping) -> ScoresFuture:
        futures = {name: (weight, each.infer_rm(rollout_batch)) for name, (weight, each) in self._scorers.items()}
        return _SumFuture(futures)

    def close(self) -> None:
        for _, scorer in self._scorers.values():
            scorer.close()


class _SumFuture(ScoresFuture):
    def __init__(self, futures: Mapping[str, tuple[float, ScoresFuture]]):
        self._futures = futures

    def wait(self, timeout_s: float) -> bool:
        return all(future.wait(timeout_s) for _, future in self._futures.values())

    def scores(self) -> Scores:
        parts = {name: _named(name, future) for name, (_, future) in self._futures.items()}
        lost = {row: why for scores in parts.values() for row, why in scores.lost.items()}
        unjudged = {row: why for scores in parts.values() for row, why in scores.unjudged.items()}
        unweighted = {name: scores.rewards.float() for name, scores in parts.items()}
        rewards: Any = sum(weight * unweighted[name].nan_to_num() for name, (weight, _) in self._futures.items())
        rewards[torch.stack([*unweighted.values()]).isnan().all(0)] = torch.nan
        rewards[[*lost, *unjudged]] = torch.nan
        details: list[dict] = [{} for _ in rewards]
        for name, scores in parts.items():
            for row, of_reward in enumerate(scores.details):
                details[row] |= {f"{name}/{key}": value for key, value in of_reward.items()}
        return Scores(rewards, lost, unjudged, details, unweighted)


def _named(name: str, future: ScoresFuture) -> Scores:
    try:
        return future.scores()
    except RewardError as error:
        raise RewardError(f"reward {name!r}: {error}") from error
