"""A run's steps and validations in a line each, and an example of its rollouts."""

import math

from nemo_aligner.generation.completions import prompt_text
from nemo_aligner.report.scores import SURE, TARGET_ERROR, with_error
from nemo_aligner.rollout import PART_PREFIX, Rollout


def example(rollout: Rollout, tokenizer) -> dict:
    """Reward and texts, the prompt as it stands in its file."""
    return {
        "reward": rollout.reward,
        "prompt": prompt_text(rollout.prompt.record, rollout.prompt.tokens.tolist(), tokenizer),
        "response": tokenizer.ids_to_text(rollout.response.tolist()),
    }


def trained(metrics: dict, num_prompts: int, loss: float) -> str:
    """What a step of `num_prompts` prompts has brought."""
    parts = [f"reward {metrics['global_rewards']:6.3f}{_parts(metrics)}"]
    if "skipped_prompts" in metrics:
        parts.append(f"solved {num_prompts - metrics['skipped_prompts']} of {num_prompts} prompts")
    elif (count := metrics["trained_prompts"]) == 0:
        parts.append("nothing to train on")
    else:
        of_some = f" ({count} of {num_prompts} prompts)" if count < num_prompts else ""
        parts.append(f"selected {metrics['selected_rewards_mean']:6.3f}{of_some}")
    if "kl" in metrics:
        parts.append(f"KL {round(metrics['kl'], 2) + 0.0:.2f}")
    return "   ".join([*parts, *_unjudged(metrics), f"loss {loss:.3f}"])


def taught(metrics: dict, num_prompts: int, loss: float) -> str:
    """An SFT step on the reference answers of `num_prompts` prompts. The model is not sampled, so it has no score."""
    parts = ["SFT", f"loss {loss:.3f}"]
    if skipped := metrics.get("skipped_prompts", 0):
        parts.append(f"skipped {skipped} of {num_prompts} reference answers (rejected by the reward, or too long)")
    return "   ".join([*parts, *_unjudged(metrics)])


def held_out(metrics: dict, first_reward: float | None, has_threshold: bool) -> str:
    """The score of a validation, its standard error, and how far it is from that of the first one."""
    mean = metrics["global_rewards"]
    line = f"{' ' if mean >= 0 else ''}{with_error(mean, metrics['global_rewards_stderr'])}{_parts(metrics)}"
    if first_reward is not None:
        line += f"   {metrics['global_rewards'] - first_reward:+.3f} since the start"
    rates = [name for name in metrics if has_threshold and name.startswith("pass@") and not name.endswith("stderr")]
    return "   ".join([line, *(f"{name} {metrics[name]:.0%}" for name in rates), *_unjudged(metrics)])


def detectable_change(metrics: dict, num_prompts: int) -> str | None:
    """What a validation of this precision can show: two standard errors of a difference. None if it is precise."""
    error = metrics["global_rewards_stderr"]
    if not error > TARGET_ERROR:
        return None
    change = SURE * math.sqrt(2) * error
    return f"{num_prompts} prompts can detect a change of about {change:.2f} or more"


def _unjudged(metrics: dict) -> list[str]:
    return [f"unscored {metrics['fraction_unjudged']:.0%}"] if metrics["fraction_unjudged"] > 0 else []


def _parts(metrics: dict) -> str:
    """The named rewards of which a reward is the weighted sum."""
    parts = {name.removeprefix(PART_PREFIX): mean for name, mean in metrics.items() if name.startswith(PART_PREFIX)}
    return f" ({', '.join(f'{name} {mean:.3f}' for name, mean in parts.items())})" if parts else ""
