"""Warns during a run when the model has stopped sampling one of a few labels."""

from collections import Counter
from collections.abc import Sequence

import pandas as pd

from nemo_aligner.distributed.collectives import of_all_replicas
from nemo_aligner.log import log
from nemo_aligner.report.references import MOST_LABELS, reference_of, short_form
from nemo_aligner.report.verdict import remedy
from nemo_aligner.rollout import Rollout
from nemo_aligner.words import step_name

_MOST_MISSED = 8  # prompts of a label in a row
_MASTERED = 0.75  # of the responses for another label


class LabelWatch:
    """A label is lost if several of its prompts in a row get no good response, while another label is mastered.

    A response is good if its reward is nearer to the highest of its step than to the lowest, or if it is the
    label itself: a reward may give less for one label than for another.

    Args:
        columns: from `candidate_columns`.
    """

    def __init__(self, columns: Sequence[str], num_sft_steps: int):
        self._columns, self._num_sft_steps = columns, num_sft_steps
        self._num_missed: Counter[str] = Counter()  # has every label so far
        self._is_over = False

    def look(self, step: int, table: pd.DataFrame, rollouts: Sequence[Rollout]) -> None:
        """Arguments as of `SelectionWatch.look`. Collective over the data-parallel group."""
        if self._is_over:
            return
        references, said = self._labels(rollouts)
        self._num_missed.update(dict.fromkeys(references.values(), 0))
        self._is_over = len(self._num_missed) > MOST_LABELS
        rows = table[table.reward.notna()]
        if self._is_over or not rows.reward.min() < rows.reward.max():
            return
        rows = rows.assign(
            label=rows.prompt.map(references), is_good=rows.reward > (rows.reward.min() + rows.reward.max()) / 2
        )
        for label, of in rows.groupby("label"):
            is_found = of.is_good.any() or label in said
            self._num_missed[label] = 0 if is_found else self._num_missed[label] + of.prompt.nunique()
        if (rows[rows.number == 0].groupby("label").is_good.mean() >= _MASTERED).any():
            self._warn(step, any(each.has_reasoning for each in rollouts))

    def _labels(self, rollouts: Sequence[Rollout]) -> tuple[dict[int, str], set[str]]:
        """Of all replicas: the references by the prompt's index, and those that a logged response to theirs equals."""
        own = {each.index: reference_of(each.record, self._columns) for each in {x.prompt for x in rollouts}}
        texts = {(each.prompt.index, each.parsed.answer.text) for each in rollouts if each.completion is not None}
        said = {short_form(text) for index, text in texts if short_form(text) == own[index]}
        everywhere = of_all_replicas((own, said))
        references = {index: label for of, _ in everywhere for index, label in of.items() if label is not None}
        return references, {label for _, of in everywhere for label in of}

    def _warn(self, step: int, model_reasons: bool) -> None:
        for label, count in self._num_missed.most_common(1):
            if count >= _MOST_MISSED:
                self._is_over = True
                log.warning(
                    f"{step_name(step + 1, self._num_sft_steps)}: the model no longer samples the answer {label!r}: "
                    f"the last {count} prompts with that reference got no good response, so it cannot be reinforced. "
                    f"If the run does not recover, {remedy(model_reasons)} (shown once)"
                )
