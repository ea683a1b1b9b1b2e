"""Warns when a step trains on nothing, with the cause, and when it trains on wrong answers."""

from collections.abc import Callable, Sequence

import numpy as np
import pandas as pd

from nemo_aligner.common.flag_names import flag_or_setting
from nemo_aligner.common.log import log, note
from nemo_aligner.common.words import step_name
from nemo_aligner.data.chat.reasoning import SFT_ENDS_REASONING
from nemo_aligner.data.chat.response_format import SCHEMA_ERROR, SCHEMA_VALID
from nemo_aligner.data.reward_parts import PART_PREFIX
from nemo_aligner.data.rollout import DETAIL_PREFIX, Rollout
from nemo_aligner.distributed.collectives import over_ranks
from nemo_aligner.monitoring.health import truncation_remedy
from nemo_aligner.rewards.failed_grades import FailedGrades
from nemo_aligner.sampling.failure import passing_threshold
from nemo_aligner.sampling.selection import Acceptance
from nemo_aligner.sampling.settings import SelectionSettings

NOTHING_TRAINED = "trained on nothing"
TRUNCATED = "truncated"
_IS_VALID = DETAIL_PREFIX + SCHEMA_VALID  # a column only with a response format

ReferenceScorer = Callable[[Sequence[Rollout]], list[Rollout] | None]


class SelectionWatch:
    """Warns when a step trains on nothing or on wrong answers, once for each cause.

    Args:
        has_tools: whether rollouts are episodes.
        score_references: returns the scored reference answers to the prompts of some rollouts, or None if SFT cannot
            learn them. Collective over the job.

    Attributes:
        cause: why the last step trained on nothing, with the remedy; None if it trained.
        kind: a short name for `cause`, such as `TRUNCATED`.
    """

    def __init__(
        self,
        acceptance: Acceptance | None,
        selection: SelectionSettings,
        has_tools: bool,
        num_sft_steps: int,
        score_references: ReferenceScorer,
    ):
        self._acceptance = acceptance
        self._has_tools = has_tools
        self._num_sft_steps = num_sft_steps
        self._score_references = score_references
        self._cause_of_no_success: tuple[str, str] | None = None  # kept, as a reward's calls may be paid for
        # A control experiment is meant to train on failures.
        self._may_warn_of_failures = acceptance is None and not (selection.skip_failed or selection.at_random)
        self._said: set[str] = set()
        self.cause: str | None = None
        self.kind: str | None = None

    def look(self, step: int, table: pd.DataFrame, rollouts: Sequence[Rollout], source: str) -> None:
        """Check a step's rollouts, and warn if it trained on nothing or on wrong answers, or if graders failed.

        Args:
            table: the step's rollouts on all replicas, from `rollout_table`.
            rollouts: the step's rollouts on this replica.
            source: where the responses come from: "model", "file", or "answers" for the reference answers of an SFT
                warm-up.
        """
        trained = table[(table.kept == 1) & (table.fit == 1)]
        name = step_name(step + 1, self._num_sft_steps)
        self.cause = self.kind = None
        if source != "file":
            self._look_for_failed_grades(name, rollouts)
        if len(trained):
            if self._may_warn_of_failures and source != "answers":
                self._look_for_failures(name, table, trained)
        elif len(table):
            self.kind, self.cause = self._cause(table, rollouts, source)
            if self.kind not in self._said:
                self._said.add(self.kind)
                log.warning(f"{name} {NOTHING_TRAINED}: {self.cause} (shown once)")

    def _look_for_failed_grades(self, step: str, rollouts: Sequence[Rollout]) -> None:
        """Report once each kind of grader failure or response format violation among the rollouts.

        The counts cover only this replica, whereas the step's summary line covers all replicas.
        """
        failed = FailedGrades()
        for rollout in rollouts:
            failed.add(rollout.details)
        for kind, warning in failed.warnings():
            # Some invalid answers are normal, and are rejected like any wrong ones.
            is_normal = kind == SCHEMA_ERROR and not failed.has_few_valid
            kind += " of some" * is_normal
            if kind not in self._said:
                self._said.add(kind)
                if is_normal:
                    note(f"format     in {step}, {warning}")
                else:
                    log.warning(f"in {step}, {warning} (shown once)")

    def _look_for_failures(self, step: str, table: pd.DataFrame, trained: pd.DataFrame) -> None:
        """Warn once if a run with NeMo-Aligner's selection has trained on responses that failed."""
        threshold = passing_threshold(table.reward)
        count = 0 if threshold is None else int((trained.reward < threshold).sum())
        if count:
            self._may_warn_of_failures = False
            log.warning(
                f"{count} of the {len(trained)} responses that {step} trained on have its lowest reward, "
                f"{table.reward.min():g}; if that means wrong, set ++model.rs.selection.skip_failed=True, or a "
                "threshold with model.rs.accept.at_least (shown once)"
            )

    def _cause(self, table: pd.DataFrame, rollouts: Sequence[Rollout], source: str) -> tuple[str, str]:
        """Return why a step trained on nothing, as a short name and a message.

        The cause is the most common obstacle, such as truncation or a missing reward, among the responses that reach
        the reward threshold, or among all responses if none does.
        """
        passing = table[table.passes == 1]
        rows, which = (passing, "correct responses") if len(passing) else (table, "responses")
        obstacles = {
            "long prompt": rows.stand_in == 1,
            "environment": rows.environment_failed == 1,
            TRUNCATED: (rows.finished == 0) & (rows.fit == 0) & (rows.open_ended == 0),
            "unscored": rows.reward.isna(),
            "invalid": rows.reindex(columns=[_IS_VALID])[_IS_VALID] == 0,
            "empty": rows.fit == 0,
        }
        counts = pd.Series(np.select(list(obstacles.values()), list(obstacles), "usable")).value_counts()
        kind, share = counts.index[0], f"{counts.iloc[0]} of {len(rows)} {which}"
        if kind == "usable":
            return ("solved", _ALL_SOLVED) if len(passing) else self._below_threshold(table, rollouts, source)
        return kind, self._obstacle_in_words(kind, share, source)

    def _obstacle_in_words(self, kind: str, share: str, source: str) -> str:
        if kind == "long prompt":
            length = flag_or_setting("--max-length", "model.rs.length_params.max_length")
            return f"its prompts are too long; raise model.data.seq_length, or lower {length}"
        if kind == "environment":
            return f"the environment failed in {share}; the rollout log has its errors under `details`"
        if kind == "invalid":
            return f"{share} do not satisfy the response format"
        if kind == "unscored":
            of_function = "the reward returned None, or failed as the rollout log says under `details`"
            return f"{share} have no reward; {'add it with `megatron-rs score`' if source == 'file' else of_function}"
        if kind == TRUNCATED and source != "model":
            marked = ", or are marked as truncated" if source == "file" else ""
            return f"{share} exceed model.data.seq_length with their prompts{marked}; raise it if they are complete"
        if kind == TRUNCATED:
            return f"the length limit truncated {share}; {truncation_remedy(self._has_tools)}"
        malformed = " or have a malformed tool call" if self._has_tools or source == "file" else ""
        malformed += " or break the response format" if source == "file" else ""
        ends = flag_or_setting("--end", "model.rs.sampling_params.end_strings")
        remedy = f"check {ends} and the example of what the model sees" if source == "model" else "check the data"
        return f"{share} are empty{malformed}; {remedy}"

    def _below_threshold(self, table: pd.DataFrame, rollouts: Sequence[Rollout], source: str) -> tuple[str, str]:
        if self._acceptance is None and (table.reward.max() > 0 or table.reward.nunique() > 1):
            return "unselected", "none of the usable responses was selected"
        acceptance = self._acceptance or Acceptance(1.0)  # as with `selection.skip_failed`
        threshold, name = acceptance.at_least, acceptance.reward
        rewards = table.get(f"{PART_PREFIX}{name}", table.reward)
        if source == "answers":
            responses = flag_or_setting("--rollouts", "model.data.data_impl=rollouts")
            return "rejected", f"{_REJECTS_REFERENCES}; if not, run SFT on whole responses with {responses}"
        if source == "file" or threshold != 1 or rewards.max() > 0 or rewards.nunique() > 1:
            highest = f"the highest reward was {rewards.max():.3g}"
            setting = flag_or_setting("--min-reward", "model.rs.accept.at_least")
            return "threshold", f"{highest}, below the threshold of {threshold:g}; lower {setting}"
        if self._cause_of_no_success is None:
            self._cause_of_no_success = self._without_success(rollouts, acceptance, rewards.max())
        return self._cause_of_no_success

    def _without_success(self, rollouts: Sequence[Rollout], acceptance: Acceptance, reward: float) -> tuple[str, str]:
        """Return the cause of a step in which all responses have the same failing `reward`."""
        references = self._score_references(rollouts)
        samples = flag_or_setting("-n", "model.rs.num_rollouts_per_prompt")
        more_chances = f"raise {samples}, or begin with easier prompts"
        if references is None:
            return "wrong", f"no response was correct; {more_chances}"
        if self._acceptance is None:
            does_better = any(reference.reward is not None and reference.reward > reward for reference in references)
        else:
            does_better = any(map(acceptance.passes, references))
        if not over_ranks("MAX", int(does_better)):
            return "rejected", f"no response was correct, and {_REJECTS_REFERENCES}; if not, {more_chances}"
        warm_up = flag_or_setting("--sft-epochs 3 and another --run", "model.rs.sft_steps=30 and another folder")
        remedy = f"run SFT on the reference answers first, or for longer: {warm_up}"
        return "wrong", f"no response was correct; {remedy}{_caveat(rollouts)}"


def _caveat(rollouts: Sequence[Rollout]) -> str:
    """Return a caveat that SFT may stop the model's reasoning if any rollout has reasoning; otherwise "".

    Callers append the caveat to advice on --sft-epochs.
    """
    return SFT_ENDS_REASONING * any(each.has_reasoning for each in rollouts)


# A reward may rightly ask for a form, such as a boxed answer, that a bare reference lacks.
_REJECTS_REFERENCES = "the reward rejects the reference answers; if it should accept them, correct it"
_ALL_SOLVED = (
    "each prompt had only correct or only wrong responses, and model.rs.selection skips such prompts; add prompts that "
    "the model solves sometimes"
)
