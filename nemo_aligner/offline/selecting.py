"""Selects the responses to a prompt that become training examples, in the formats of TRL's SFT and DPO trainers."""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from operator import attrgetter

from nemo_aligner.data.rollout import Rollout
from nemo_aligner.offline.settings import DatasetSettings
from nemo_aligner.sampling.failure import SELECTED_WITH, has_failures, passing_threshold
from nemo_aligner.sampling.selection import Acceptance, first_matching, select_rollouts


def num_wanted(selection: DatasetSettings) -> int:
    """Return how many responses adaptive sampling must find for a prompt before it stops.

    The number is `selection.keep`, or 1 if that is None. It is doubled for preference pairs, which also need rejected
    responses.
    """
    return (selection.keep or 1) * (2 if selection.format == "preference" else 1)


def without_failures(selection: DatasetSettings, rollouts: Iterable[Rollout]) -> DatasetSettings:
    """Return `selection` with a threshold for its SFT examples, by default the `passing_threshold` of all responses.

    If a reader would take the lowest of the accepted rewards for a failure, the examples get a column with the
    threshold, which shows that they are selected already.
    """
    if selection.format != "sft":
        return selection
    acceptance = _acceptance(selection)
    rewards = {
        rollout.reward
        for rollout in rollouts
        if rollout.reward is not None and rollout.is_judged and (acceptance is None or acceptance.passes(rollout))
    }
    if acceptance is None:
        threshold = passing_threshold(rewards, selection.skip_failed)
        selection = replace(selection, min_reward=threshold)
        rewards = {reward for reward in rewards if threshold is not None and reward >= threshold}
    return replace(selection, writes_threshold=selection.skip_failed is True and has_failures(rewards))


def first_wanted(rollouts: Sequence[Rollout], selection: DatasetSettings) -> list[Rollout]:
    """Return a prompt's first `selection.keep` distinct accepted responses, in sampling order.

    For preference pairs, the list also has up to as many responses that are below the reward threshold.
    """
    accepted, rejected = _first_of_each_kind(rollouts, selection)
    return sorted([*accepted, *rejected] if selection.format == "preference" else accepted, key=attrgetter("number"))


def without_surplus(rollouts: Sequence[Rollout], selection: DatasetSettings) -> Sequence[Rollout]:
    """Return a prompt's responses without those that were sampled after it already had enough.

    The result is what sampling one response at a time would have drawn, so it does not depend on timing.
    """
    rollouts = [each for each in rollouts if each.number < selection.num_samples]
    wanted = first_wanted(rollouts, selection) if selection.is_adaptive else []
    if len(wanted) < num_wanted(selection):
        return rollouts
    return [each for each in rollouts if each.number <= wanted[-1].number]


def examples(rollouts: Sequence[Rollout], selection: DatasetSettings) -> Iterator[dict]:
    """Yield the SFT examples or preference pairs for the responses to one prompt, as rows of the dataset."""
    accepted, rejected = accepted_and_rejected(rollouts, selection)
    with_reasoning = selection.with_reasoning
    if selection.format == "sft":
        threshold = {SELECTED_WITH: selection.min_reward} if selection.writes_threshold else {}
        for each in accepted:
            yield {**each.parsed.sft_row(each.prompt.record, with_reasoning), "reward": each.reward, **threshold}
        return
    for pair in zip(accepted, rejected, strict=False):
        prompt, other_prompt = (each.parsed.prompt_columns(each.prompt.record) for each in pair)
        chosen, other = (each.parsed.target(each.prompt.record, with_reasoning) for each in pair)
        if prompt == other_prompt and _comparable(chosen) != _comparable(other):  # `reset` may vary the prompt
            rewards = {"chosen_reward": pair[0].reward, "rejected_reward": pair[1].reward}
            yield {**prompt, "chosen": chosen, "rejected": other, **rewards}


def accepted_and_rejected(
    rollouts: Sequence[Rollout], selection: DatasetSettings
) -> tuple[list[Rollout], list[Rollout]]:
    """Return two lists of a prompt's responses: the accepted ones, and the rejected ones for preference pairs.

    Without `selection.keep`, they hold at most the best response and the worst one with a lower reward. Otherwise they
    hold the first `keep` distinct responses that reach the reward threshold, and the first `keep` that do not.
    """
    choose = _best_and_worst if selection.keep is None else _first_of_each_kind
    return choose(rollouts, selection)


def identity(row: dict) -> str:
    """Return a key that is equal for duplicate dataset rows. It ignores rewards, outer whitespace and tool call ids."""
    texts = {key: _comparable(value) for key, value in row.items() if not key.endswith("reward")}
    return json.dumps(texts, sort_keys=True)


def _first_of_each_kind(rollouts: Sequence[Rollout], selection: DatasetSettings) -> tuple[list[Rollout], list[Rollout]]:
    def content(rollout: Rollout) -> str:
        target = rollout.parsed.target(rollout.prompt.record, selection.with_reasoning)
        return identity({"opening": rollout.parsed.opening, "completion": target})

    def passes(rollout: Rollout) -> bool:
        return acceptance is None or acceptance.passes(rollout)

    acceptance = _acceptance(selection)
    accepted = first_matching(rollouts, passes, content, selection.keep)
    return accepted, first_matching(rollouts, lambda rollout: not passes(rollout), content, selection.keep)


def _best_and_worst(rollouts: Sequence[Rollout], selection: DatasetSettings) -> tuple[list[Rollout], list[Rollout]]:
    usable, reward = _usable(rollouts), attrgetter("reward")
    best = select_rollouts(usable, 1, _acceptance(selection))
    return best, sorted((each for each in usable if best and reward(each) < reward(best[0])), key=reward)[:1]


def _acceptance(selection: DatasetSettings) -> Acceptance | None:
    return None if selection.min_reward is None else Acceptance(selection.min_reward, selection.threshold_on)


def _usable(rollouts: Sequence[Rollout]) -> list[Rollout]:
    return [each for each in rollouts if each.is_judged and each.is_fit]


def _comparable(value: object) -> object:
    """Return a nested value without whitespace around its strings, and without the random ids of tool calls."""
    if isinstance(value, dict):
        is_message_or_call = "role" in value or "function" in value
        ids = ("id", "tool_call_id") if is_message_or_call else ()
        return {key: _comparable(part) for key, part in value.items() if key not in ids}
    if isinstance(value, list):
        return list(map(_comparable, value))
    return value.strip() if isinstance(value, str) else value
