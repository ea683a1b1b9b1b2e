"""Whether a run still learns: how much its rollouts offer, how varied they are, and when that has come to an end."""

import math

import pandas as pd

from nemo_aligner.common.flag_names import flag_or_setting, named
from nemo_aligner.common.log import log, warn_once
from nemo_aligner.common.words import step_name
from nemo_aligner.monitoring.report.scores import PASSES
from nemo_aligner.monitoring.rollout_metrics import EQUAL

ALL_EQUAL = (
    "all responses of a step got the same reward, so none was better than another; if this continues, check the "
    "reward function and how hard the prompts are (shown once; TensorBoard has train_rollouts/fraction_uniform_prompts)"
)


OTHER_POLICY = (
    "log-probabilities differ between sampling and training; unless the model has dropout, that is "
    "a bug: set model.rs.generation.backend=nemo and report it (shown once; see train_optim/decoding_gap)"
)
_MANY = 0.25  # of a step's responses or prompts
_LARGEST_GAP = 0.25  # nats per token, far more than rounding in bf16


def gap_metrics(loss: float, mean_logprob: float) -> dict[str, float]:
    """Compare the mean loss of tokens with their log-probability, if known, when the same weights sampled them."""
    gap = loss + mean_logprob
    if abs(gap) > _LARGEST_GAP:
        warn_once(OTHER_POLICY)
    return {} if math.isnan(gap) else {"decoding_gap": gap}


def health_metrics(table: pd.DataFrame, comparable: pd.DataFrame) -> dict[str, float]:
    """Of the rollouts of a step, as `rollout_table` has them; only what is defined.

    `entropy` is that of the policy at a token, in nats, estimated by -log p of the sampled tokens, so it is off if
    these were sampled at another temperature than 1. `fraction_repeated` is of the responses that could repeat an
    earlier one to their prompt. A uniform prompt has the same reward for all its responses.

    Args:
        comparable: as many rollouts of each prompt.
    """
    known, judged = comparable[comparable.logprob.notna()], comparable[comparable.reward.notna()]
    rewards = judged.groupby("prompt").reward
    is_uniform = (rewards.max() - rewards.min() <= EQUAL * rewards.mean().abs())[rewards.count() > 1]
    is_solved = table.groupby("prompt").passes.max()
    metrics = {
        "entropy": -known.logprob.sum() / known.response_length.sum() if len(known) else math.nan,
        "fraction_repeated": judged.repeats[rewards.cumcount() > 0].mean(),
        "fraction_uniform_prompts": is_uniform.mean(),
        "fraction_solved_prompts": is_solved.mean(),
        "fraction_unsolved_prompts": 1 - is_solved.mean(),
    }
    return {name: value for name, value in metrics.items() if not math.isnan(value)}


def truncation_remedy(has_tools: bool) -> str:
    length = flag_or_setting("--max-length", "model.rs.length_params.max_length")
    if has_tools:
        turns = flag_or_setting("--max-turns", "model.rs.environment.max_turns")
        return f"an episode's limits are {turns}, {length} per turn and model.rs.environment.max_tokens"
    ends = flag_or_setting("--end", "model.rs.sampling_params.end_strings")
    switch = flag_or_setting("--train-on-truncated", "model.rs.selection.train_on_truncated=True")
    return f"raise {length}, give a stop string with {ends}, or for open-ended text pass {switch}"


class HealthWatch:
    """Says once what keeps a run from learning.

    Args:
        has_tools: whether rollouts are episodes, which have further limits.
    """

    def __init__(self, has_tools: bool = False, num_sft_steps: int = 0):
        self._first: tuple[int, dict[str, float]] | None = None  # step and metrics of this start's first one
        self._has_tools, self._num_sft_steps = has_tools, num_sft_steps
        self._has_collapsed = self.has_lost_to_truncation = False

    def look_at_truncation(self, table: pd.DataFrame, num_comparable: int) -> None:
        """Warn if a step, as `rollout_table` has it, loses many responses or the best ones of many prompts.

        The share of lost responses is that of each prompt's first `num_comparable`, since only hard ones get more.
        """
        scored = table[table.reward.notna()]
        is_lost = (scored.finished == 0) & (scored.fit == 0) & (scored.open_ended == 0)
        of_lost, of_others = (scored.reward.where(rows).groupby(scored.prompt).max() for rows in (is_lost, ~is_lost))
        num_best = int((of_lost > of_others.fillna(-math.inf)).sum())
        share = is_lost[scored.number < num_comparable].mean()
        if self.has_lost_to_truncation or not (share > _MANY or num_best > _MANY * len(of_lost)):
            return
        self.has_lost_to_truncation = True
        fix = truncation_remedy(self._has_tools)
        best = f", so {num_best} of {len(of_lost)} prompts lose their highest-scoring response" if num_best else ""
        scope = " (counting only each prompt's first samples)" if (scored.number >= num_comparable).any() else ""
        log.warning(
            f"the length limit truncated {share:.0%} of a step's responses{scope}, and truncated responses "
            f'are not trained on{best}; {fix} (shown once; report.html has every step under "Finished responses")'
        )

    def look(self, step: int, metrics: dict[str, float], rewards: pd.Series) -> str | None:
        """Return a warning, at most once, if a step's `metrics` and `rewards` show that the policy has collapsed."""
        are_equal = rewards.max() - rewards.min() <= EQUAL * abs(rewards.mean())
        has_trained = metrics.get("trained_prompts") != 0  # otherwise `SelectionWatch` names the cause
        self._first = self._first or (step, metrics)
        began, first = self._first
        is_solved = metrics.get("pass@1") == 1 or first["global_rewards"] < metrics["global_rewards"] == PASSES
        if are_equal and has_trained and not is_solved:
            warn_once(ALL_EQUAL)
        gain, error = (metrics["global_rewards"] - first["global_rewards"]), first["global_rewards_stderr"]
        is_surer = metrics.get("entropy", math.inf) < first.get("entropy", 0.0) / 4
        # With hardly any finished responses to begin with, their share halves by chance.
        rambles = first["fraction_finished"] > _MANY and metrics["fraction_finished"] < first["fraction_finished"] / 2
        if self._has_collapsed or not ((is_surer and gain < -2 * error) or (rambles and gain <= 0)):
            return None
        self._has_collapsed = True
        changes = [
            f"{name} from {first[name]:.2f} to {metrics[name]:.2f}"
            for name in ("global_rewards", "entropy", "fraction_finished")
            if name in first and name in metrics
        ]
        return (
            f"the policy has collapsed: since {step_name(began + 1, self._num_sft_steps)}, "
            f"train_rollouts/{', '.join(changes)}; start a new "
            f"run with a lower {named('model.optim.lr')}, from the original model or a checkpoint before the collapse"
        )
