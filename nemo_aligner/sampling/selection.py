"""Which rollouts of each prompt are kept: its best ones, or those of them that are right (`model.rs.accept`)."""

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import groupby

import numpy as np

from nemo_aligner.data.rollout import Rollout
from nemo_aligner.sampling.advantages import weigh_group
from nemo_aligner.sampling.settings import AcceptSettings, SelectionSettings


@dataclass(frozen=True)
class Acceptance:
    """A rollout passes if one reward, never a weighted sum of several, is at least `at_least`.

    Attributes:
        reward: its name in `model.rs.rewards`; None for a single reward. Of several, for prompts of several tasks, all
            that apply to the rollout have to be as high, and one has to apply.
    """

    at_least: float
    reward: str | tuple[str, ...] | None = None

    @classmethod
    def of(cls, settings: AcceptSettings, names: tuple[str, ...] = ()) -> "Acceptance | None":
        """As the section `model.rs.accept` says; None if it is not in use.

        Args:
            names: of the rewards in `model.rs.rewards`.
        """
        if settings.at_least is None:
            return None
        only = names[0] if len(names) == 1 else None
        reward = settings.reward or only
        return cls(settings.at_least, reward if isinstance(reward, str | None) else tuple(reward))

    def passes(self, rollout: Rollout) -> bool:
        """A rollout that could not be judged (NaN) does not pass."""
        reward: float | None
        if isinstance(self.reward, tuple):
            applying = [part for name in self.reward if not math.isnan(part := rollout.parts[name])]
            reward = min(applying, default=math.nan)
        else:
            reward = rollout.reward if self.reward is None else rollout.parts.get(self.reward, math.nan)
        if reward is None or abs(reward - self.at_least) > 1e-6 * abs(reward):  # far faster than the line below
            return reward is not None and reward > self.at_least
        return bool(np.float32(reward) >= np.float32(self.at_least))  # rewards are float32, where 0.9 is less than 0.9


@dataclass(frozen=True)
class Selection:
    """Chooses the rollouts to train on: `num_select` of each prompt, as `model.rs.selection` says."""

    num_select: int
    acceptance: Acceptance | None
    settings: SelectionSettings
    seed: int

    def choose(self, rollouts: Sequence[Rollout], step: int, is_by_need: bool = False) -> list[Rollout]:
        """From the scored rollouts of all prompts; those of a prompt are neighbours."""
        if is_by_need:
            return [rollout for same in groups_of(rollouts) for rollout in self.accept_first(same)]
        if self.settings.method == "maxrl":
            assert self.acceptance is not None
            weighed = (weigh_group(same, self.acceptance.passes, self.num_select) for same in groups_of(rollouts))
            return [rollout for group in weighed for rollout in group]
        candidates = rollouts
        if self.settings.skip_always_solved and self.acceptance is not None:
            candidates = without_solved_prompts(rollouts, self.acceptance)
        best = partial(select_rollouts, candidates, acceptance=self.acceptance, kl_penalty=self.settings.kl_penalty)
        if self.settings.distinct:  # of equal responses, the one that ranks best stands for all
            ranked = without_repetitions(best(max(1, len(candidates))))
            kept = [rollout for same in groups_of(ranked) for rollout in same[: self.num_select]]
        else:
            kept = best(self.num_select)
        return as_many_at_random(candidates, kept, (self.seed, step)) if self.settings.at_random else kept

    def accept_first(self, rollouts: Sequence[Rollout]) -> list[Rollout]:
        """From rollouts of one prompt that were sampled by need: the first that pass, in the order of their numbers."""
        assert self.acceptance is not None
        return first_matching(rollouts, self.acceptance.passes, self._content, self.num_select)

    @cached_property
    def _content(self) -> Callable[[Rollout], Hashable]:
        """Cached, as reading the config takes longer than the rest of `accept_first`, which runs for every reward."""
        return _tokens_of if self.settings.distinct else id


def groups_of(rollouts: Sequence[Rollout]) -> list[list[Rollout]]:
    """The rollouts of each prompt, which have to be neighbours."""
    return [list(same) for _, same in groupby(rollouts, key=lambda rollout: rollout.prompt.index)]


def first_matching(
    rollouts: Sequence[Rollout],
    matches: Callable[[Rollout], bool],
    content: Callable[[Rollout], Hashable],
    limit: int | None,
) -> list[Rollout]:
    """The first `limit` scored and trainable rollouts that match, each with a different `content`."""
    matching = [rollout for rollout in rollouts if matches(rollout) and rollout.is_judged and rollout.is_fit]
    return _first_distinct(matching, content)[:limit]


def without_solved_prompts(rollouts: Sequence[Rollout], acceptance: Acceptance) -> list[Rollout]:
    """The rollouts of prompts to which not all responses pass.

    From the others there is little to learn; without them, optimizer steps are smaller, or the same number of samples
    is of harder prompts. Source: dynamic sampling in DAPO (arXiv 2503.14476), which also leaves out unsolved prompts,
    as `accept` does.
    """
    return [rollout for same in groups_of(rollouts) if not all(map(acceptance.passes, same)) for rollout in same]


def without_repetitions(rollouts: Sequence[Rollout]) -> list[Rollout]:
    """Rollouts without those that repeat an earlier response to their prompt.

    For `num_select` > 1: otherwise a model that is sure of a response is trained on copies of it, and gets surer still.
    Source: distinct reasoning paths in rejection sampling fine-tuning (arXiv 2308.01825).
    """
    return _first_distinct(rollouts, _tokens_of)


def _tokens_of(rollout: Rollout) -> Hashable:
    return rollout.prompt.index, rollout.response.numpy().tobytes()


def _first_distinct(rollouts: Sequence[Rollout], content: Callable[[Rollout], Hashable]) -> list[Rollout]:
    """The first rollout with each content."""
    first: dict[Hashable, Rollout] = {}
    for rollout in rollouts:
        first.setdefault(content(rollout), rollout)
    return list(first.values())


def as_many_at_random(rollouts: Sequence[Rollout], selected: Sequence[Rollout], seed: tuple[int, ...]) -> list[Rollout]:
    """For each selected rollout another one of its prompt, or the same, whatever its reward; only fit ones.

    A control for studies: what a model also learns in this way, it does not learn from the reward. Such gains can be
    large (arXiv 2506.10947).
    """
    chosen = []
    for index, same in groupby(selected, key=lambda rollout: rollout.prompt.index):
        fit = [rollout for rollout in rollouts if rollout.prompt.index == index and rollout.is_fit]
        count = min(len(list(same)), len(fit))
        places = np.random.default_rng([*seed, index]).choice(len(fit), count, replace=False) if fit else ()
        chosen += [fit[place] for place in places]
    return chosen


def select_rollouts(
    rollouts: Sequence[Rollout], num_select: int, acceptance: Acceptance | None, kl_penalty: float = 0.0
) -> list[Rollout]:
    """The `num_select` best rollouts of each prompt, or those of them that are fit for training and accepted.

    They are ranked by their reward minus `kl_penalty` times their `log_ratio`; acceptance goes by the reward alone.
    """
    prompts = [rollout.prompt.index for rollout in rollouts]
    rewards = [
        math.nan if each.reward is None else each.reward - kl_penalty * (each.log_ratio or 0) for each in rollouts
    ]
    fit = [rollout.is_fit and (acceptance is None or acceptance.passes(rollout)) for rollout in rollouts]
    rows = best_rows(prompts, rewards, fit, num_select)
    return [rollouts[row] for row in rows if fit[row] or acceptance is None]


def best_rows(prompts: Sequence[Hashable], rewards: Sequence[float], fit: Sequence[bool], num_select: int) -> list[int]:
    """The `num_select` best rows of each prompt.

    Prompts come in the order of their first rows. Of a prompt's rows, fit ones come first, then those with a higher
    reward, then earlier ones; NaN comes last.

    Args:
        prompts: of each row, which prompt it belongs to.

    Raises:
        ValueError: `num_select` is below 1.
    """
    rows_of: dict[Hashable, list[int]] = {}
    for row, prompt in enumerate(prompts):
        rows_of.setdefault(prompt, []).append(row)
    if num_select < 1:
        raise ValueError(f"num_select={num_select} must be at least 1")

    def rank(row: int) -> tuple:
        is_judged = not math.isnan(rewards[row])
        return fit[row], is_judged, rewards[row] if is_judged else 0.0

    return [row for rows in rows_of.values() for row in sorted(rows, key=rank, reverse=True)[:num_select]]
