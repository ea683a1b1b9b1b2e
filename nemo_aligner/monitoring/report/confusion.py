"""Builds the tables that compare the label in each response with the reference: rewards, accuracy and confusions.

With more than 12 labels, only the weakest are listed, and the report folds the others away. With more than eight
labels, or more than three models, a list of the most frequent confusions replaces the confusion table.
"""

import math
import shutil
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import pandas as pd

from nemo_aligner.common.words import counted
from nemo_aligner.monitoring.report.references import short_form
from nemo_aligner.monitoring.report.scores import PASSES, by_prompt, problems_of, with_error

FEWEST_OF_A_LABEL = 5  # prompts, before a model is said to fail on it
MODELS_SIDE_BY_SIDE = 3
_NO_LABEL = "no label"
_LABELS_IN_A_MATRIX, _LABELS_SHOWN, _MOST_NAMED = 8, 12, 5
_CONFUSIONS_SHOWN = 20  # for all models together


class Section(NamedTuple):
    """A table with its heading, the line below it, and any further rows that a page shows only on request."""

    heading: str
    table: pd.DataFrame
    note: str = ""
    folded: pd.DataFrame | None = None


def label_sections(models: Mapping[str, pd.DataFrame], keeps_all: bool = True) -> list[Section]:
    """Return the report's tables of the reward by label, the accuracies and the confusions.

    If the run has no classification labels, there is only the table of rewards, and only if the prompts share a few
    distinct reference answers.

    Args:
        models: the rollouts of each model or validation, from `with_labels`.
        keeps_all: with many labels, the table of rewards shows only the last model's worst labels. If true, the other
            labels are kept in `Section.folded`, which the HTML report shows on request.
    """
    models = {name: table[table.reference.notna()] for name, table in models.items() if "reference" in table}
    models = {name: table for name, table in models.items() if len(table)}
    if not models:
        return []
    everything = pd.concat(models.values(), ignore_index=True)
    counts = everything.drop_duplicates("prompt").reference.value_counts()
    has_labels = "answered" in everything
    if not (has_labels or 2 <= len(counts) <= min(_LABELS_SHOWN, counts.sum() // 2)):
        return []
    sections = [] if everything.reward.isna().all() else [_rewards(models, counts, keeps_all)]
    if not has_labels:
        return sections
    is_unread = everything.answered.isna()[everything.reward > PASSES / 2]
    if sections and is_unread.mean() > 0.5:
        note = "there is no confusion table, as most answers with a reward above 0.5 name no single label"
        return [
            sections[0]._replace(note="\n".join([*sections[0].note.splitlines(), _baseline(everything, counts), note]))
        ]
    sections.append(_accuracies(models, everything, counts, is_unread.sum()))
    if (
        len(models) <= MODELS_SIDE_BY_SIDE
        and len({*counts.index, *everything.answered.dropna()}) <= _LABELS_IN_A_MATRIX
    ):
        return [*sections, *(_matrix(name, table, counts) for name, table in models.items())]
    return [*sections, *_worst_confusions(models)]


def labels_in_words(models: Mapping[str, pd.DataFrame], is_brief: bool = False) -> list[str]:
    """Return the tables of the reward by label, the accuracies and the confusions as lines for the terminal.

    With `is_brief`, a classifier gets only the accuracies.
    """
    lines, width = [], shutil.get_terminal_size((120, 0)).columns
    sections = label_sections(models, keeps_all=False)
    accuracies = [each for each in sections if "accuracy" in each.table]
    for heading, table, note, _ in accuracies if is_brief and accuracies else sections:
        rows = [row.rstrip(" \\") for row in table.to_string(line_width=width).splitlines()]
        lines += ["", heading, *rows, *note.splitlines()]
    return lines[1:]


def listed(labels: pd.Index, separator: str = ", ") -> str:
    """Return a text that lists the first five labels in quotes, followed by "and N more" if there are others."""
    others = f" and {len(labels) - _MOST_NAMED} more" if len(labels) > _MOST_NAMED else ""
    return separator.join(map(repr, labels[:_MOST_NAMED])) + others


def _rewards(models: Mapping[str, pd.DataFrame], counts: pd.Series, keeps_all: bool) -> Section:
    heading, shown = "reward by reference answer", counts.index
    if len(counts) > _LABELS_SHOWN:
        rewards = [*models.values()][-1].groupby("reference").reward.mean()
        rewards = rewards.reindex(counts.index).dropna()  # of labels that tie, those with more prompts come first
        num_below_best = (rewards < rewards.max()).sum()
        shown = rewards.nsmallest(min(_LABELS_SHOWN, num_below_best or _MOST_NAMED)).index
        heading += f", for the {len(shown)} lowest of the {len(counts)} labels in these prompts"
        heading += ", by the last column" if len(models) > 1 else ""

    def mean(rows: pd.DataFrame) -> str:
        value, error = by_prompt(rows, "reward")
        return "" if pd.isna(value) else with_error(value, error)

    means = {
        name: {label: mean(rows) for label, rows in table.groupby("reference") if keeps_all or label in shown}
        for name, table in models.items()
    }
    table = pd.concat([counts.astype(str).rename("prompts"), pd.DataFrame(means)], axis=1)
    others = counts.index.difference(shown, sort=False)
    table, folded = (table.reindex(rows).rename(index=repr).rename_axis(None).fillna("") for rows in (shown, others))
    rare = counts.index[counts < FEWEST_OF_A_LABEL]
    note = f"too few prompts to judge {listed(rare)} (a label needs {FEWEST_OF_A_LABEL})" if len(rare) else ""
    return Section(heading, table, note, folded if keeps_all and len(others) else None)


def _accuracies(
    models: Mapping[str, pd.DataFrame], everything: pd.DataFrame, counts: pd.Series, num_unread: int
) -> Section:
    rows = {}
    for name, table in models.items():
        table = table.assign(is_right=(table.answered == table.reference).astype(float))
        recalls, errors = zip(*(_recall(part) for _, part in table.groupby("reference")), strict=True)
        error = math.hypot(*errors) / len(recalls)
        rows[name] = {
            "accuracy": with_error(*by_prompt(table, "is_right")),
            "balanced accuracy": with_error(sum(recalls) / len(recalls), error),
            _NO_LABEL: f"{table.answered.isna().mean():.0%}",
        }
    heading = "accuracy (an answer without a label is wrong; balanced accuracy weights all labels equally)"
    note = _baseline(everything, counts)
    if num_unread:
        answers = counted(num_unread, "answer")
        note += f"\nthe accuracies count as wrong {answers} with a reward above 0.5 but no single label"
    return Section(heading, pd.DataFrame(rows).T, note)


def _recall(rollouts: pd.DataFrame) -> tuple[float, float]:
    """Return the accuracy on the prompts of one label, and its standard error.

    Fewer than five prompts often agree by chance, so their error is the largest possible one, 0.5 / sqrt(prompts).
    """
    (recall, error), count = by_prompt(rollouts, "is_right"), problems_of(rollouts).nunique()
    return recall, error if count >= FEWEST_OF_A_LABEL else 0.5 / math.sqrt(count)


def _baseline(rollouts: pd.DataFrame, counts: pd.Series) -> str:
    """Return a line with the accuracy and balanced accuracy of a model that always answers the most common label.

    The line also estimates that model's reward, if the rollouts have that answer for prompts of every label. `counts`
    has the number of prompts for each label, in descending order.
    """
    label, share = counts.index[0], counts.iloc[0] / counts.sum()
    line = (
        f"always answering {label!r} is right for {share:.0%} of the prompts: balanced accuracy {1 / len(counts):.3f}"
    )
    bare, naming_it = rollouts[rollouts.said == short_form(label)], rollouts[rollouts.answered == label]
    for answers, remark in ((bare, ""), (naming_it, " (measured on longer responses that name it)")):
        observed = answers.groupby("reference").reward.median().reindex(counts.index)
        if observed.notna().all():
            return f"{line}, reward {(observed * counts).sum() / counts.sum():.3f}{remark}"
    return line


def _matrix(name: str, rollouts: pd.DataFrame, counts: pd.Series) -> Section:
    answers = dict.fromkeys([*counts.index, *rollouts.answered.dropna()])
    table = pd.crosstab(rollouts.reference.map(repr), rollouts.answered.map(_column_name))
    table = table.reindex(index=[*map(repr, counts.index)], columns=[*map(repr, answers), _NO_LABEL], fill_value=0)
    model = f"{name} training" if name in ("before", "after") else f"of {name}"
    heading = f"confusion table {model}: responses by reference (rows) and answer (columns)"
    return Section(heading, table.rename_axis(index=None, columns=None))


def _worst_confusions(models: Mapping[str, pd.DataFrame]) -> Iterator[Section]:
    """Yield a table of the most frequent confusions between labels, if there are any.

    If `models` are a run's "before" and "after", only "after" is included.
    """
    models = {"after": models["after"]} if models.keys() == {"before", "after"} else models
    names, rows = [], []
    for name, table in models.items():
        totals = table.reference.value_counts()
        wrong = table[table.answered.notna() & (table.answered != table.reference)]
        pairs = wrong.groupby([wrong.reference, wrong.answered.map(repr)]).size()
        for (reference, answer), count in pairs.nlargest(min(8, max(1, _CONFUSIONS_SHOWN // len(models)))).items():
            names.append(name)
            rows.append(
                {"reference": repr(reference), "answer": answer, "responses": f"{count} of {totals[reference]}"}
            )
    if rows:
        yield Section("most frequent confusions between labels", pd.DataFrame(rows, index=names))


def _column_name(answered: object) -> str:
    return repr(answered) if isinstance(answered, str) else _NO_LABEL
