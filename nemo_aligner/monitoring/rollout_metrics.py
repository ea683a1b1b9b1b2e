"""What the rollouts of all replicas report."""

import math
from collections.abc import Collection, Sequence
from itertools import chain

import numpy as np
import pandas as pd
import torch
from megatron.core import parallel_state

from nemo_aligner.data.reward_parts import PART_PREFIX
from nemo_aligner.data.rollout import DETAIL_PREFIX, Rollout
from nemo_aligner.distributed.collectives import of_all_replicas, over_ranks, rebalance_nd_tensor
from nemo_aligner.distributed.workers.failure import Failure
from nemo_aligner.monitoring.report.run_files import problem_id
from nemo_aligner.monitoring.report.scores import by_prompt
from nemo_aligner.sampling.selection import Acceptance, without_repetitions

# Rewards that differ by less than this part of their mean are equal up to rounding.
EQUAL = 1e-6
OF_EPISODES = ("turns", "bad_calls")


def rollout_table(
    rollouts: Sequence[Rollout], kept: Collection[Rollout] = (), acceptance: Acceptance | None = None
) -> pd.DataFrame:
    """A row for each rollout of all replicas, without those that only fill a batch; every rank calls it.

    Columns: `prompt` (its index), `number` (that of the rollout), `prompt_length`, `response_length`, `finished`,
    `fit`, `repeats` (an earlier response to the prompt), `logprob` (of the response, NaN: not known), `reward` (NaN:
    not judged, or not scored as it was not needed), `kept`, `passes` (NaN without `acceptance`), `log_ratio` (NaN
    without a KL penalty), `stand_in` and `open_ended` (see `Prompt`), `problem` (see `problem_id`),
    `environment_failed`, and each part of a weighted sum as `reward_<name>`. Numbers that a reward returned beside the
    score are in `reward/<name>`, NaN where there is none. Of a model with tools, there are also `turns` and
    `bad_calls`.
    """
    kept = set(kept)
    # A file of responses may mix transcripts with plain answers.
    has_episodes = any(each.episode is not None for each in rollouts)
    has_tools = bool(over_ranks("MAX", int(has_episodes), parallel_state.get_data_parallel_group()))
    parts, details = _names_of_parts_and_details(rollouts)
    columns = [
        "prompt", "number", "prompt_length", "response_length", "finished", "fit", "repeats", "logprob", "reward",
        "kept", "passes", "log_ratio", "stand_in", "open_ended", "problem", "environment_failed",
    ]  # fmt: skip
    unknown, originals = float("nan"), set(without_repetitions(rollouts))
    rows = [
        [
            each.prompt.index, each.number, each.prompt.tokens.shape[0], each.num_sampled, each.is_end, each.is_fit,
            each not in originals, each.logprob, unknown if each.reward is None else each.reward, each in kept,
            unknown if acceptance is None else each.reward is not None and acceptance.passes(each),
            unknown if each.log_ratio is None else each.log_ratio, each.prompt.is_stand_in, each.prompt.is_open_ended,
            problem_id(each.before.numpy().tobytes(), each.prompt.record),
            each.episode is not None and isinstance(each.episode.environment, Failure),
            *((len(each.own_parts), each.episode.num_bad_calls if each.episode else 0) if has_tools else ()),
            *(each.parts.get(name, unknown) for name in parts),
            *(each.details[name] if _is_number(each.details.get(name)) else unknown for name in details),
        ]
        for each in rollouts
        if not each.prompt.is_padding
    ]  # fmt: skip
    columns += [
        *(OF_EPISODES if has_tools else ()),
        *(f"{PART_PREFIX}{name}" for name in parts),
        *(f"{DETAIL_PREFIX}{name}" for name in details),
    ]
    own = torch.from_numpy(np.array(rows, np.float64)).view(-1, len(columns))
    everywhere = rebalance_nd_tensor(own, parallel_state.get_data_parallel_group())
    return pd.DataFrame(everywhere.cpu().numpy(), columns=columns)


def _names_of_parts_and_details(rollouts: Sequence[Rollout]) -> tuple[list[str], list[str]]:
    """Over all replicas; of the details, only numbers count."""
    parts = next((list(each.parts) for each in rollouts if each.parts), [])
    details = {name for each in rollouts for name, value in each.details.items() if _is_number(value)}
    all_parts, all_details = zip(*of_all_replicas((parts, details)), strict=True)
    return max(all_parts, key=len), sorted(set(chain(*all_details)))


def _is_number(value) -> bool:
    return isinstance(value, (bool, int, float)) and math.isfinite(value)


def rollout_metrics(table: pd.DataFrame) -> dict[str, float]:
    """Means over all rollouts, and how much their rewards vary. NaN if there are none.

    `global_rewards_std` is 0 if all rewards are equal up to rounding.
    """
    mean, std = table.reward.mean(), table.reward.std()
    return {
        "global_response_lengths_mean": table.response_length.mean(),
        "global_prompt_lengths": table.prompt_length.mean(),
        "global_rewards": mean,
        "global_rewards_std": 0.0 if std <= EQUAL * abs(mean) else std,
        "global_rewards_stderr": by_prompt(table, "reward")[1],
        "fraction_finished": table.finished.mean(),
        "fraction_fit": table.fit.mean(),
        "fraction_unjudged": table.reward.isna().mean(),
        **({"kl": table.log_ratio.mean()} if table.log_ratio.notna().any() else {}),
        **{name: table[name].mean() for name in table if name in OF_EPISODES},
        **{name: table[name].mean() for name in table if name.startswith((PART_PREFIX, DETAIL_PREFIX))},
    }


def pass_metrics(table: pd.DataFrame, num_rollouts: int, num_comparable: int | None = None) -> dict[str, float]:
    """Shares of right rollouts, `pass@1`, and of prompts with one among their N, `pass@N`, with standard errors.

    Args:
        num_comparable: of rollouts sampled by need, how many every prompt has; the others do not count for pass@1.
    """
    comparable = table if num_comparable is None else table[table.number < num_comparable]
    rates = {"pass@1": by_prompt(comparable, "passes"), f"pass@{num_rollouts}": by_prompt(table, "passes", "max")}
    return {f"{name}{end}": rate for name, of in rates.items() for end, rate in zip(("", "_stderr"), of, strict=True)}


def selection_metrics(kept: pd.DataFrame) -> dict[str, float]:
    """Of the rollouts that were kept: means over those that are trained on, their share, and their prompts."""
    trained = kept[kept.fit == 1]
    return {
        "selected_rewards_mean": trained.reward.mean(),
        "selected_response_lengths_mean": trained.response_length.mean(),
        "selected_fraction_fit": kept.fit.mean(),
        "trained_prompts": trained.prompt.nunique(),
    }


def acceptance_metrics(table: pd.DataFrame, num_prompts: int) -> dict[str, float]:
    """What a step of `num_prompts` prompts trains on, if only accepted rollouts are kept, and what they took."""
    kept = table[table.kept == 1]
    return {
        "accepted_rollouts": len(kept),
        "skipped_prompts": num_prompts - kept.prompt.nunique(),
        "tokens_per_accepted": table.response_length.sum() / max(1, len(kept)),
    }
