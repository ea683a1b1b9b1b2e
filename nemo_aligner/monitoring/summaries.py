"""A run's steps and validations in a line each, and an example of its rollouts."""

import math
from collections.abc import Sequence

import pandas as pd

from nemo_aligner.common.words import counted
from nemo_aligner.data.chat.response_format import SCHEMA_VALID
from nemo_aligner.data.reward_parts import PART_PREFIX
from nemo_aligner.data.rollout import DETAIL_PREFIX, Rollout
from nemo_aligner.generation.completions import prompt_text
from nemo_aligner.monitoring.report.scores import SURE, TARGET_ERROR, with_error
from nemo_aligner.monitoring.rollout_metrics import EQUAL
from nemo_aligner.rewards.failed_grades import GRADER_FAILED


def example(rollout: Rollout, tokenizer) -> dict:
    """Reward and texts, the prompt as it stands in its file."""
    return {
        "reward": rollout.reward,
        "prompt": prompt_text(rollout.prompt.record, rollout.prompt.tokens.tolist(), tokenizer),
        "response": tokenizer.ids_to_text(rollout.response.tolist()),
    }


def trained(metrics: dict, num_prompts: int, loss: float, num_first: int | None = None) -> str:
    """A step of rejection sampling. With adaptive sampling, its reward covers each prompt's `num_first` samples."""
    scope = [] if num_first is None else ["first sample" if num_first == 1 else f"first {num_first} samples"]
    parts = [_reward(f"{metrics['global_rewards']:6.3f}", metrics, scope)]
    if "skipped_prompts" in metrics:
        solved = f"solved {num_prompts - metrics['skipped_prompts']} of {counted(num_prompts, 'prompt')}"
        parts.append(f"{solved} (all samples)" if scope else solved)
    elif (count := metrics["trained_prompts"]) == 0:
        parts.append("nothing to train on")
    else:
        of_some = f" ({count} of {num_prompts} prompts)" if count < num_prompts else ""
        parts.append(f"reward of selected {metrics['selected_rewards_mean']:6.3f}{of_some}")
    if "kl" in metrics:
        parts.append(f"KL {round(metrics['kl'], 2) + 0.0:.2f}")
    has_trained = metrics.get("trained_prompts") != 0
    return "   ".join([*parts, *_unjudged(metrics), *([f"loss {loss:.3f}"] if has_trained else [])])


def imitated(metrics: dict, num_prompts: int, loss: float) -> str:
    """A step on the responses of a file. Its rewards are shown only if they have made a difference."""
    if metrics["trained_prompts"] == 0:
        return "nothing to train on"
    is_plain = metrics["selected_rewards_mean"] == metrics["global_rewards"] and not _unjudged(metrics)
    if not is_plain:
        return trained(metrics, num_prompts, loss)
    count = metrics["trained_prompts"]
    return f"loss {loss:.3f}" + (f"   trained on {count} of {num_prompts} prompts" if count < num_prompts else "")


def taught(metrics: dict, num_prompts: int, loss: float) -> str:
    """An SFT step on the reference answers of `num_prompts` prompts. The model is not sampled, so it has no score."""
    parts = [f"loss {loss:.3f}"]
    if skipped := metrics.get("skipped_prompts", 0):
        parts.append(f"skipped {skipped} of {num_prompts} reference answers (rejected by the reward, or too long)")
    return "   ".join([*parts, *_unjudged(metrics)])


def held_out(metrics: dict, has_threshold: bool) -> str:
    """The reward of a validation with its standard error, and the pass rates that differ from it."""
    mean = metrics["global_rewards"]
    reward = _reward(f"{' ' if mean >= 0 else ''}{with_error(mean, metrics['global_rewards_stderr'])}", metrics)
    rates = [name for name in metrics if has_threshold and name.startswith("pass@") and not name.endswith("stderr")]
    shown = [f"{name} {metrics[name]:.0%}" for name in rates if name != "pass@1" or abs(metrics[name] - mean) > EQUAL]
    return "   ".join([reward, *shown, *_unjudged(metrics)])


def detectable_change(metrics: dict, num_prompts: int, rewards: pd.Series) -> str | None:
    """What validations of this size can show: two standard errors of a difference. None if they are precise.

    Rewards between 0 and 1 vary little while their mean is near either end, so the error of the later validation is
    scaled to a mean of 0.5.
    """
    mean, error = metrics["global_rewards"], metrics["global_rewards_stderr"]
    later = error
    if rewards.dropna().between(0, 1).all():
        later = 0.5 * (error / math.sqrt(mean * (1 - mean)) if 0 < mean < 1 else 1 / math.sqrt(max(1, num_prompts)))
    if math.isnan(error) or not later > TARGET_ERROR:
        return None
    change = SURE * math.hypot(error, later)
    return f"with {counted(num_prompts, 'prompt')}, a change of less than about {change:.2f} may be noise"


def _unjudged(metrics: dict) -> list[str]:
    failed = [share for name, share in metrics.items() if name.endswith(f"/{GRADER_FAILED}") and share > 0]
    shares = {
        "unscored": metrics["fraction_unjudged"],
        "invalid answers": 1 - metrics.get(DETAIL_PREFIX + SCHEMA_VALID, 1),
        "grader failed": max(failed, default=0),
    }
    return [f"{name} {share:.0%}" for name, share in shares.items() if share > 0]


def _reward(value: str, metrics: dict, remarks: Sequence[str] = ()) -> str:
    """Return the text for a mean reward, with the means of its weighted rewards or of its multi grader's parts."""
    prefix = DETAIL_PREFIX if DETAIL_PREFIX + GRADER_FAILED in metrics else PART_PREFIX
    means = {name.removeprefix(prefix): mean for name, mean in metrics.items() if name.startswith(prefix)}
    parts = [f"{name} {mean:.3f}" for name, mean in means.items() if name not in (GRADER_FAILED, SCHEMA_VALID)]
    return f"reward {value}" + (f" ({', '.join([*remarks, *parts])})" if remarks or parts else "")
