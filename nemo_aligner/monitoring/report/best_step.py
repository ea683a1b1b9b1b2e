"""Finds the step of a run that was best on the validation set, and says how significant the differences are."""

import re
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pandas as pd
import yaml

from nemo_aligner.checkpoint.archive_step import RUN_STEP, step_of_archive
from nemo_aligner.common.terminal import INDENT
from nemo_aligner.common.words import step_name
from nemo_aligner.monitoring.report.paired_test import scores_lower
from nemo_aligner.monitoring.report.scores import PASSES, SURE, mean_and_error, problems_of, with_error

_STEP = re.compile(r"\bstep=(\d+)")


def best_checkpoint(run: Path) -> Path | None:
    """Return the path of a run's best checkpoint, by the ranking metric in the checkpoints' names, or None."""
    ranking = _settings_of(run).get("exp_manager", {}).get("checkpoint_callback_params") or {}
    value = re.compile(rf"{re.escape(ranking.get('monitor', 'val_global_rewards'))}=(-?\d+(?:\.\d+)?)")
    sign = -1 if ranking.get("mode") == "min" else 1
    ranked = {}
    for path in (run / "checkpoints").glob("*=*"):
        found = value.search(path.name)
        if found is not None and not path.name.endswith("-last") and (path / "metadata.json").exists():
            ranked[path] = sign * float(found[1])
    return max(ranked, key=lambda path: ranked[path], default=None)


def best_step_in_archive(run: Path, last_step: int) -> int | None:
    """Return the step of the model in a run's archive, if it was written as the best one; otherwise None.

    The result is None too if the run has continued since, up to `last_step`.
    """
    archive = run / "checkpoints" / f"{_settings_of(run).get('exp_manager', {}).get('name')}.nemo"
    if not archive.is_file() or (step := step_of_archive(archive)) is None:
        return None
    has_continued = (step_of_archive(archive, RUN_STEP) or 0) < last_step
    return None if has_continued else step


def until_handed_over(run: Path, heldout: pd.DataFrame) -> pd.DataFrame:
    """Return the validations up to that of the model in a finished run's archive, which may be the best one."""
    step = None if heldout.empty else best_step_in_archive(run, heldout.step.max())
    return heldout if step is None else heldout[heldout.step <= step]


def sft_steps_of(run: Path) -> int:
    """Return the number of steps in a run's SFT warm-up."""
    return _settings_of(run).get("model", {}).get("rs", {}).get("sft_steps") or 0


def rate_flag_of(run: Path) -> tuple[str, float | None]:
    """Return the flag that sets a run's learning rate, and its value, which is None if the folder has no settings."""
    model = _settings_of(run).get("model", {})
    relative = model.get("rs", {}).get("relative_lr")
    return ("--relative-lr", relative) if relative else ("--lr", model.get("optim", {}).get("lr"))


def _settings_of(run: Path) -> dict:
    file = run / "hparams.yaml"
    return yaml.safe_load(file.read_text()) if file.exists() else {}


def difference(before: pd.DataFrame, after: pd.DataFrame) -> tuple[float, float]:
    """Return the mean change in reward over the prompts that both tables have, and its standard error.

    Each prompt is compared with itself, so how hard prompts are does not count towards the error.
    """
    gained = after.groupby("prompt").reward.mean() - before.groupby("prompt").reward.mean()
    return mean_and_error(gained, problems_of(before, after))


def best_in_words(run: Path, heldout: pd.DataFrame, num_sft_steps: int = 0) -> list[str]:
    """Return lines for the terminal that compare a run's best validation reward with the last and the untrained one.

    There are several lines if the best and the last step differ in reward, and one if they tie. If the last step is the
    best, there is one line if the untrained model was better, and otherwise none.

    The best step is the step of the best checkpoint or, without one, the step with the highest reward.

    Args:
        heldout: the rollouts of all validations, as `read_rollouts` has them.
    """
    trained = heldout if heldout.empty else heldout[heldout.step > 0]
    if trained.empty or trained.step.nunique() < 2:
        return []
    rewards, last = trained.groupby("step").reward.mean(), trained.step.max()
    kept = _STEP.search(getattr(best_checkpoint(run), "name", ""))
    best = int(kept[1]) if kept and int(kept[1]) in rewards.index else rewards.idxmax()
    start, name = heldout[heldout.step == 0].reward.mean(), step_name(best, num_sft_steps)
    if best == last:
        return [f"best       {name}, the last, but it is below the start"] if start > rewards[best] else []
    change, error = difference(*(trained[trained.step == step] for step in (best, last)))
    if change == 0:
        is_low = ", which is no better than the start" if start >= rewards[best] else ""
        return [f"best       {name} and the last step tie, with a reward of {rewards[best]:.3f}{is_low}"]
    comparison = (
        f"best       {name}, reward {rewards[best]:.3f}; the last step differs by {with_error(change, error, '+')}"
    )
    if best_step_in_archive(run, last) == best:  # the verdict says what to make of its score
        return [comparison, f"{INDENT}the run hands over {name}"]
    caution = "was selected on these prompts, so its score is a little optimistic"
    if start >= rewards[best]:
        caution = "is no better than the start"
    return [
        comparison,
        f"{INDENT}{name} {caution}",
        *([f"{INDENT}to use {name}, give {run} as the model of convert, generate or evaluate"] if kept else []),
    ]


def unkept_best_in_words(run: Path, heldout: pd.DataFrame, num_sft_steps: int = 0) -> list[str]:
    """Return a line if a step scored higher than both the best checkpoint and the last step, as after a failed save."""
    if heldout.empty or (kept := _STEP.search(getattr(best_checkpoint(run), "name", ""))) is None:
        return []
    rewards = heldout[heldout.step > 0].groupby("step").reward.mean()
    if int(kept[1]) not in rewards.index or rewards.max() <= max(rewards[int(kept[1])], rewards.iloc[-1]):
        return []
    name = step_name(rewards.idxmax(), num_sft_steps)
    return [f"not kept   {name} had the highest reward, {rewards.max():.3f}, but no checkpoint of it was saved"]


def warm_up_in_words(heldout: pd.DataFrame, num_sft_steps: int) -> list[str]:
    """Return a line with the reward after the SFT warm-up, and how much rejection sampling then changed it.

    The list is empty unless there is a validation at the end of the warm-up and a later one.
    """
    if heldout.empty or not 0 < num_sft_steps < heldout.step.max() or num_sft_steps not in heldout.step.values:
        return []
    warm, last = (heldout[heldout.step == step] for step in (num_sft_steps, heldout.step.max()))
    change = with_error(*difference(warm, last), "+")
    return [f"warm-up    reached {warm.reward.mean():.3f}; rejection sampling changed that by {change}"]


def shares_of_gain(validations: Mapping[int, pd.DataFrame], num_sft_steps: int) -> list[str]:
    """Return a sentence on how much of the change in reward came from the SFT warm-up, and how much from later steps.

    `validations` has the rollouts by step. The list is empty unless it includes step 0, the end of the warm-up and a
    later step.
    """
    if not ({0, num_sft_steps} <= validations.keys() and 0 < num_sft_steps < max(validations)):
        return []
    start, warm, last = (validations[step] for step in (0, num_sft_steps, max(validations)))
    of_sft, of_sampling = with_error(*difference(start, warm), "+"), with_error(*difference(warm, last), "+")
    return [f"The SFT warm-up changed the reward by {of_sft}, and rejection sampling then changed it by {of_sampling}"]


def reason_for_more_sft(heldout: pd.DataFrame, num_seen: int, num_prompts: int, num_sft_steps: int) -> str | None:
    """Return a phrase that says why a classifier's SFT warm-up should be longer, or None if it need not be.

    It should be longer if training rows are unused and the validation reward was still rising. For this, the end of the
    warm-up is compared with the validation nearest to its middle, or else with step 0. `heldout` has the rollouts of
    all validations. The run has trained on `num_seen` of an epoch's `num_prompts` rows.
    """
    if "answered" not in heldout or num_seen >= num_prompts or not num_sft_steps:
        return None
    of_step = dict(list(heldout.groupby("step")))
    within = (step for step in of_step if 0 < step < num_sft_steps)
    middle = min(within, key=lambda step: abs(2 * step - num_sft_steps), default=0)
    if not {middle, num_sft_steps} <= of_step.keys() or (of_step[max(of_step)].reward >= PASSES).all():
        return None
    change, error = difference(of_step[middle], of_step[num_sft_steps])
    if not change > SURE * error:
        return None
    since = step_name(middle, num_sft_steps) if middle else "the start"
    return (
        f"the warm-up raised the reward by {with_error(change, error)} since {since}, and only {num_seen:,} of "
        f"{num_prompts:,} labelled rows were used"
    )


def reasons_to_continue(heldout: pd.DataFrame, num_seen: int, num_prompts: int, num_sft_steps: int = 0) -> list[str]:
    """Return phrases that say why more training may help: the validation reward still rises, or prompts are unused.

    The list is empty if the validation reward is perfect, has fallen, or has always been 0.

    Args:
        heldout: the rollouts of all validations, as `read_rollouts` has them.
        num_seen, num_prompts: the number of prompts that the run has trained on, and the number in one epoch.
        num_sft_steps: steps of the SFT warm-up. Their gains are ignored, because further steps would not be SFT.
    """
    reasons = []
    if not heldout.empty:
        of_step, last = dict(list(heldout.groupby("step"))), heldout.step.max()
        best = max(of_step, key=lambda step: np.nan_to_num(of_step[step].reward.mean(), nan=-np.inf))
        if (
            scores_lower(of_step[last], of_step[best])
            or (of_step[last].reward == PASSES).all()
            or (heldout.reward == 0).all()
        ):
            return []
        if of_step[last].reward.mean() < of_step[min(of_step)].reward.mean():
            return []
        middle = max((step for step in of_step if step <= (num_sft_steps + last) / 2), default=0)
        if best == last != middle and middle in of_step and (middle or not num_sft_steps):
            change, error = difference(of_step[middle], of_step[last])
            if change > SURE * error:
                since = step_name(middle, num_sft_steps) if middle else "the start"
                reasons.append(f"the reward rose by {with_error(change, error)} since {since}")
    is_classifier = num_sft_steps and "answered" in heldout  # which gains from unused rows only by SFT
    if num_seen < num_prompts and not is_classifier:
        reasons.append(f"only {num_seen:,} of {num_prompts:,} prompts were used")
    return reasons
