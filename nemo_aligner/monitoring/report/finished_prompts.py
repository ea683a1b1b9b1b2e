"""Tells a better model from one that has only learned to finish within the length limit.

A truncated response usually scores 0, so shorter responses raise the mean reward even while the answers get worse.
"""

from pathlib import Path

import pandas as pd

from nemo_aligner.common.terminal import INDENT
from nemo_aligner.common.words import counted
from nemo_aligner.monitoring.report.best_step import difference, rate_flag_of
from nemo_aligner.monitoring.report.paired_test import scores_lower
from nemo_aligner.monitoring.report.scores import first_and_last, with_error

_LARGE_CHANGE = 0.1  # of the share of finished responses
_LOWER = 3  # the advised learning rate is the run's, divided by this


def finished_in_words(heldout: pd.DataFrame) -> list[str]:
    """Return a line with the reward on the prompts that finished in both the first and the last validation.

    The list is empty unless the share of finished responses has changed much. `heldout` is from `read_rollouts`.
    """
    if (both := _finished_both_times(heldout)) is None:
        return []
    before, after = (each.groupby("prompt").reward.mean() for each in both)
    if before.empty:
        return ["length     no prompt finished both times, so the scores cannot separate length from quality"]
    return [
        f"length     on the {counted(len(before), 'prompt')} that finished both times, the reward went from "
        f"{before.mean():.3f} to {after.mean():.3f} ({with_error(*difference(*both), '+')})"
    ]


def worse_when_finished(run: Path, heldout: pd.DataFrame) -> list[str]:
    """Return a warning with its remedy if the reward of `finished_in_words` has fallen significantly; else no line."""
    if (both := _finished_both_times(heldout)) is None or both[0].empty:
        return []
    before, after = both
    if not scores_lower(after, before):
        return []
    change, error = difference(before, after)
    flag, rate = rate_flag_of(run)
    lower = f"a lower rate, such as {flag} {rate / _LOWER:.0e}" if rate else f"a lower {flag}"
    return [
        f"caution    the model has become worse on the prompts that finished both times: reward "
        f"{with_error(change, error, '+')}",
        f"{INDENT}read its responses, and start another --run with {lower}",
    ]


def _finished_both_times(heldout: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame] | None:
    """Return the scored, finished responses of the first and the last validation, to the prompts that have both.

    Returns None if there were not two validations, or if their shares of finished responses are alike.
    """
    if (validations := first_and_last(heldout)) is None:
        return None
    first, last = validations
    if round(abs(last.finished.mean() - first.finished.mean()), 6) < _LARGE_CHANGE:
        return None
    before, after = (each[each.finished.eq(True) & each.reward.notna()] for each in validations)
    return before[before.prompt.isin(after.prompt)], after[after.prompt.isin(before.prompt)]
