"""Tests whether one model scores lower than another on the same prompts.

Where the best of several validations is compared, they share the significance level.
"""

import warnings

import numpy as np
import pandas as pd

# One-sided. It is just above 1/64, the chance that six prompts all fall by accident.
SIGNIFICANCE = 0.016
_MOST_FOR_EXACT_TEST = 12  # prompts whose rewards differ; the exact test tries 2 ** 12 patterns of signs


def scores_lower(rollouts: pd.DataFrame, baseline: pd.DataFrame, num_comparisons: int = 1) -> bool:
    """Return whether the mean reward of `rollouts` is significantly below that of `baseline`, prompt by prompt.

    If few prompts differ, this is the exact paired permutation test, for which at least six must differ. Otherwise it
    is the paired t-test, which approximates that. Repeats of a prompt count as one.

    Args:
        rollouts, baseline: tables with the columns `prompt` and `reward`, and optionally `problem`.
        num_comparisons: how many comparisons this one was chosen from; they share the significance level.
    """
    changes = _changes_by_problem(baseline, rollouts)
    # No test could reject within one standard deviation, and SciPy takes most of a second to import.
    if not changes.sum() < -np.linalg.norm(changes):
        return False
    from scipy import stats

    differing = changes[changes != 0]
    if len(differing) <= _MOST_FOR_EXACT_TEST:
        result = stats.permutation_test((differing,), np.sum, permutation_type="samples", alternative="less")
    else:
        with warnings.catch_warnings(action="ignore", category=RuntimeWarning):  # of changes that are all equal
            result = stats.ttest_1samp(changes, 0.0, alternative="less")
    return bool(result.pvalue < SIGNIFICANCE / num_comparisons)


def _changes_by_problem(before: pd.DataFrame, after: pd.DataFrame) -> np.ndarray:
    """Return the change in reward for each problem that both tables have scored, summed over its repeats."""
    prompts_before, rewards_before, problems = _by_prompt(before)
    prompts_after, rewards_after, _ = _by_prompt(after)
    _, rows_before, rows_after = np.intersect1d(prompts_before, prompts_after, return_indices=True)
    _, groups = np.unique(problems[rows_before], return_inverse=True)
    return np.bincount(groups, weights=rewards_after[rows_after] - rewards_before[rows_before])


def _by_prompt(rollouts: pd.DataFrame) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the scored prompts, their mean rewards, and their problems."""
    rewards = rollouts.reward.to_numpy(dtype=float)
    is_scored = ~np.isnan(rewards)
    scored = rollouts.prompt.to_numpy()[is_scored]
    prompts, first_rows, groups = np.unique(scored, return_index=True, return_inverse=True)
    means = np.bincount(groups, weights=rewards[is_scored]) / np.bincount(groups)
    problems = rollouts.get("problem", rollouts.prompt).to_numpy()[is_scored]
    return prompts, means, problems[first_rows]
